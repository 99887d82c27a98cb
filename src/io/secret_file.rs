//! Reads files that contain one secret: a password, a token or a key.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use nix::fcntl::OFlag;

/// Maximum size of a file, in bytes. Service account keys of object stores have a few kilobytes.
const MAX_BYTES: u64 = 64 << 10;

/// The content of a file.
pub struct SecretFile {
    /// The secret, without the empty lines at the end of the file.
    pub text: String,
    /// What is probably not intended, such as that other users of this host may read the file, and how to change it.
    pub warning: Option<String>,
}

/// Reads a file. Never blocks on a pipe or device.
///
/// # Errors
///
/// Fails if the file cannot be read, is empty, or contains more than one line. The error continues a sentence that
/// begins with the path, and never contains the content.
pub fn read(path: &Path) -> Result<SecretFile, String> {
    let failed = |error: std::io::Error| format!("cannot be read: {error}");
    let file = File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path).map_err(failed)?;
    let metadata = file.metadata().map_err(failed)?;
    if !metadata.is_file() {
        return Err("is not a file".to_owned());
    }
    let mut bytes = Vec::new();
    file.take(MAX_BYTES + 1).read_to_end(&mut bytes).map_err(failed)?;
    if bytes.len() as u64 > MAX_BYTES {
        return Err(format!("is larger than {} KiB; it may contain nothing but the secret", MAX_BYTES >> 10));
    }
    let text = String::from_utf8(bytes).map_err(|_| "is not a text in UTF-8".to_owned())?;
    let text = match text.split_once('\n') {
        Some((line, rest)) if rest.trim().is_empty() => line.strip_suffix('\r').unwrap_or(line).to_owned(),
        Some(_) | None => text,
    };
    if text.is_empty() {
        return Err("is empty".to_owned());
    }
    if text.contains(char::is_control) {
        return Err("has several lines or control characters; it may contain nothing but the secret".to_owned());
    }
    let warning = match metadata.permissions().mode() & 0o006 {
        // The mark stays: something may be encrypted with this key already.
        0 if text.starts_with('\u{feff}') => {
            Some("it begins with a byte order mark, which counts as a part of the secret".to_owned())
        }
        0 => None,
        0o004 => Some("every user of this host may read it; remove that with chmod o-r".to_owned()),
        _ => Some("every user of this host may change it; remove that with chmod o-rw".to_owned()),
    };
    Ok(SecretFile { text, warning })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn one_line_is_the_secret() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let read_text = |content: &[u8]| {
            fs::write(&path, content).unwrap();
            read(&path).map(|secret| secret.text)
        };
        for content in ["a b", "a b\n", "a b\r\n", "a b\n\n", "a b\r\n  \r\n"] {
            assert_eq!(read_text(content.as_bytes()).unwrap(), "a b");
        }
        assert_eq!(read_text(b" a ").unwrap(), " a ", "only the newline is removed");
        for (content, part) in [
            (&b""[..], "is empty"),
            (b"\n", "is empty"),
            (b"\nsecret", "several lines"),
            (b"secret\nother", "several lines"),
            (b"secret\0", "control characters"),
            (b"secret\xff", "UTF-8"),
            (&[b'a'; 70_000], "64 KiB"),
        ] {
            let error = read_text(content).unwrap_err();
            assert!(error.contains(part) && !error.contains("secret\n") && !error.contains("other"), "{error}");
        }
    }

    #[test]
    fn only_files_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        for path in [pipe.as_path(), dir.path(), Path::new("/dev/zero")] {
            assert_eq!(read(path).err().unwrap(), "is not a file", "{}", path.display());
        }
        assert!(read(&dir.path().join("none")).err().unwrap().starts_with("cannot be read: No such file"));
    }

    #[test]
    fn a_byte_order_mark_is_kept_and_reported() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "\u{feff}key\r\n").unwrap();
        let secret = read(file.path()).unwrap();
        assert_eq!(secret.text, "\u{feff}key");
        assert!(secret.warning.unwrap().contains("byte order mark"));
    }

    #[test]
    fn other_users_should_have_no_permissions() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "x").unwrap();
        for (mode, part) in [(0o600, None), (0o440, None), (0o644, Some("may read")), (0o666, Some("may change"))] {
            fs::set_permissions(file.path(), fs::Permissions::from_mode(mode)).unwrap();
            let warning = read(file.path()).unwrap().warning;
            assert_eq!(warning.is_some(), part.is_some(), "{mode:o}");
            assert!(part.is_none_or(|part| warning.unwrap().contains(part)), "{mode:o}");
        }
    }
}
