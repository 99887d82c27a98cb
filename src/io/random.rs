//! Random text for passwords and tokens.

use std::fs::File;
use std::io::{self, Read as _};

/// Returns 128 random bits as hexadecimal digits, which need no quoting anywhere.
pub fn password() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Returns six random hexadecimal digits: an ID that is unique among a few dozen, and short enough to be typed. Without
/// `/dev/urandom`, it is empty.
pub fn short_id() -> String {
    password().unwrap_or_default().chars().take(6).collect()
}

#[cfg(test)]
mod tests {
    use super::password;

    #[test]
    fn passwords_differ() {
        let (one, other) = (password().unwrap(), password().unwrap());
        assert!(one.len() == 32 && one != other);
    }
}
