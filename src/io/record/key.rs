//! The key of a fleet. Each file of the record is [`MAGIC`], a random nonce of 12 bytes, and JSON that
//! ChaCha20-Poly1305 has encrypted with it. The path is authenticated, too, so no file can stand in for another.

use std::fmt::Write as _;
use std::path::Path;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{files, random, secret_file};

/// The beginning of each file, with the version of the format.
const MAGIC: &[u8] = b"pgherd fleet 1\n";

/// The length of the key, which its file has as hexadecimal digits.
const KEY_BYTES: usize = 32;

/// The key that encrypts a record.
#[derive(Clone, PartialEq, Eq)]
pub struct FleetKey(Vec<u8>);

impl FleetKey {
    /// The text of a new key.
    pub fn generate() -> std::io::Result<String> {
        Ok(random::password()? + &random::password()?)
    }

    /// The key that the fleet gets with a new certificate authority. So exactly the hosts that have received the
    /// authority's key know it, and it is never sent.
    pub fn of_authority(private_key: &str) -> Self {
        let secret: String = private_key.split_whitespace().collect();
        Self(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()), MAGIC).as_ref().to_vec())
    }

    /// `None`: the text is not 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.trim_start_matches('\u{feff}').trim().chars().map(|digit| digit.to_digit(16));
        let digits = digits.collect::<Option<Vec<u32>>>().filter(|digits| digits.len() == 2 * KEY_BYTES)?;
        digits.chunks(2).map(|pair| u8::try_from(16 * pair[0] + pair[1]).ok()).collect::<Option<_>>().map(Self)
    }

    pub(super) fn text(&self) -> String {
        self.0.iter().fold(String::new(), |mut text, byte| {
            let _ = write!(text, "{byte:02x}");
            text
        })
    }

    /// Reads its file.
    pub fn read(path: &str) -> Result<Self, String> {
        let next = "copy the key that `pgherdctl fleet create` has written";
        let secret = secret_file::read(Path::new(path)).map_err(|why| format!("{path} {why}; {next}"))?;
        Self::parse(&secret.text).ok_or_else(|| format!("{path} does not consist of 64 hexadecimal digits; {next}"))
    }

    /// Replaces the key in its file, unless that has this one.
    pub fn save(&self, path: &str) -> Result<(), String> {
        if Self::read(path).as_ref() == Ok(self) {
            return Ok(());
        }
        let (file, text) = (Path::new(path), format!("{}\n", self.text()));
        // Its group may be one that this user cannot give.
        let written =
            files::replace_content(file, text.as_bytes()).or_else(|_| files::replace(file, text.as_bytes(), 0o600));
        written.map_err(|error| format!("cannot write the new key into {path}: {error}; make its directory writable"))
    }

    fn cipher(&self) -> Result<LessSafeKey, ring::error::Unspecified> {
        UnboundKey::new(&CHACHA20_POLY1305, &self.0).map(LessSafeKey::new)
    }

    pub(super) fn seal(&self, path: &str, value: &impl Serialize) -> Result<Vec<u8>, String> {
        let mut text = serde_json::to_vec(value).map_err(|error| error.to_string())?;
        let mut nonce = [0; NONCE_LEN];
        let sealed = SystemRandom::new().fill(&mut nonce).and_then(|()| {
            self.cipher()?.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(path), &mut text)
        });
        sealed.map(|()| [MAGIC, &nonce, &text].concat()).map_err(|_| format!("{path} cannot be encrypted"))
    }

    pub(super) fn open<T: DeserializeOwned>(&self, path: &str, file: &[u8]) -> Option<T> {
        let (nonce, text) = file.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), text.to_vec());
        serde_json::from_slice(self.cipher().ok()?.open_in_place(nonce, Aad::from(path), &mut text).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_survives_an_editor() {
        let key = FleetKey::generate().unwrap();
        let sealed = FleetKey::parse(&key).unwrap().seal("a", &"secret").unwrap();
        for text in [format!("{key}\r\n"), format!("\u{feff}{key}"), format!(" {} ", key.to_uppercase())] {
            assert_eq!(FleetKey::parse(&text).unwrap().open::<String>("a", &sealed).unwrap(), "secret");
        }
        assert!(
            [&key[1..], &format!("{key}0"), &format!("g{}", &key[1..]), ""]
                .iter()
                .all(|it| FleetKey::parse(it).is_none())
        );
        assert_eq!(FleetKey::parse(&key).unwrap().open::<String>("b", &sealed), None, "another path");
        assert!(!String::from_utf8_lossy(&sealed).contains("secret"));
    }

    /// Hosts of different versions must get the same key.
    #[test]
    fn the_key_of_an_authority_is_fixed() {
        for text in ["a\nb\n", "a\r\nb"] {
            assert_eq!(
                FleetKey::of_authority(text).text(),
                "1a8d204808aecc0a0a344631f654332883e58ec2466a86785e6eb233b2e1eb87"
            );
        }
    }
}
