//! Reads private keys from files: PEM, plain or encrypted in one of `openssl`'s two formats, or DER.

use cbc::Decryptor;
use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit};
use md5::{Digest, Md5};
use parking_lot::Mutex;
use pkcs8::{EncryptedPrivateKeyInfoOwned, SecretDocument};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};

use super::{Pem, TlsError};

const BEGIN: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----";
const END: &str = "-----END ENCRYPTED PRIVATE KEY-----";
/// Marks OpenSSL's older format for encrypted PKCS#1 and SEC1 keys (RFC 1421), whose key is derived with MD5.
const LEGACY_HEADER: &str = "Proc-Type: 4,ENCRYPTED";
/// The header with the cipher's name and its initialisation vector.
const CIPHER_HEADER: &str = "DEK-Info:";

/// Reads the first private key in a file. The password is ignored if the key is not encrypted.
///
/// # Errors
///
/// Fails if the file contains no usable key, or if the password is missing or wrong.
pub(super) fn parse(pem: &Pem, password: Option<&str>) -> Result<PrivateKeyDer<'static>, TlsError> {
    let (path, bytes, text) = (&pem.origin, pem.bytes.as_slice(), pem.text());
    let content = |problem: String| pem.error(problem);
    let is_legacy = text.contains(LEGACY_HEADER);
    if is_legacy || encrypted_block(&text).is_some() {
        let Some(password) = password else {
            return Err(content(format!(
                "the private key is encrypted, and no password for it is configured; configure one (keyfile_password, \
                 sslpassword), or write the key in plain with `openssl pkey -in {path} -out NEW`"
            )));
        };
        let decrypted = match encrypted_block(&text) {
            Some(block) => decrypt(block, password).map_err(|error| error.to_string()),
            None => decrypt_legacy(&text, password),
        };
        return decrypted.map_err(|error| {
            content(format!("the private key cannot be decrypted; is the password right? ({error})"))
        });
    }
    // A file that starts with a DER sequence may be the key itself.
    if let Some(key) = bytes.starts_with(&[0x30]).then(|| PrivateKeyDer::try_from(bytes).ok()).flatten() {
        return Ok(key.clone_key());
    }
    PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|_| {
        content("no usable private key in it; it must be complete and in PEM form, as ASCII or UTF-8".to_owned())
    })
}

/// Returns the encrypted key in a text, which may also contain certificates.
fn encrypted_block(text: &str) -> Option<&str> {
    let from = text.find(BEGIN)?;
    let length = text[from..].find(END)? + END.len();
    Some(&text[from..from + length])
}

/// An encrypted key, its password, and the decrypted key.
type DecryptedKey = (String, String, SecretDocument);

/// Cache of decrypted keys. Decryption is slow on purpose, and every connection to PostgreSQL needs its key.
static DECRYPTED: Mutex<Vec<DecryptedKey>> = Mutex::new(Vec::new());

/// Maximum number of cached keys: enough for all keys of one agent, and some that were replaced.
const MAX_DECRYPTED: usize = 8;

fn decrypt(block: &str, password: &str) -> pkcs8::Result<PrivateKeyDer<'static>> {
    let decrypted = || DECRYPTED.lock();
    let der = |key: &SecretDocument| PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.as_bytes().to_vec()));
    if let Some((.., key)) = decrypted().iter().find(|(known, word, _)| known == block && word == password) {
        return Ok(der(key));
    }
    let (_, document) = SecretDocument::from_pem(block)?;
    let key = EncryptedPrivateKeyInfoOwned::try_from(document.as_bytes())?.decrypt(password)?;
    let answer = der(&key);
    let mut decrypted = decrypted();
    if decrypted.len() == MAX_DECRYPTED {
        decrypted.remove(0);
    }
    decrypted.push((block.to_owned(), password.to_owned(), key));
    Ok(answer)
}

/// Decrypts a key in OpenSSL's older format. The cipher's key is derived with MD5 from the password and the first eight
/// bytes of the initialisation vector.
fn decrypt_legacy(text: &str, password: &str) -> Result<PrivateKeyDer<'static>, String> {
    let (headers, others): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| line.contains(": "));
    let info = headers.iter().find_map(|line| line.strip_prefix(CIPHER_HEADER)).ok_or("it does not name its cipher")?;
    let (cipher, iv) = info.trim().split_once(',').ok_or("it has no initialisation vector")?;
    let iv = from_hex(iv).filter(|bytes| bytes.len() >= 8).ok_or("its initialisation vector is invalid")?;
    let key = PrivateKeyDer::from_pem_slice(others.join("\n").as_bytes()).map_err(|error| error.to_string())?;
    let mut stretched = Vec::new();
    while stretched.len() < 32 {
        let last = &stretched[stretched.len().saturating_sub(16)..];
        let digest = Md5::new().chain_update(last).chain_update(password).chain_update(&iv[..8]).finalize();
        stretched.extend_from_slice(&digest);
    }
    let plain = match cipher {
        "AES-128-CBC" => decrypt_cbc::<aes::Aes128>(&stretched[..16], &iv, key.secret_der()),
        "AES-192-CBC" => decrypt_cbc::<aes::Aes192>(&stretched[..24], &iv, key.secret_der()),
        "AES-256-CBC" => decrypt_cbc::<aes::Aes256>(&stretched, &iv, key.secret_der()),
        "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>(&stretched[..24], &iv, key.secret_der()),
        other => return Err(format!("{other} is not known; convert it with `openssl pkcs8 -topk8`")),
    };
    let plain = plain.filter(|plain| plain.starts_with(&[0x30])).ok_or("the result is not a key")?;
    Ok(match key {
        PrivateKeyDer::Pkcs1(_) => PrivateKeyDer::Pkcs1(plain.into()),
        PrivateKeyDer::Sec1(_) => PrivateKeyDer::Sec1(plain.into()),
        _ => PrivateKeyDer::Pkcs8(plain.into()),
    })
}

fn decrypt_cbc<C: BlockCipherDecrypt + KeyInit>(key: &[u8], iv: &[u8], bytes: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = bytes.to_vec();
    let plain = Decryptor::<C>::new_from_slices(key, iv).ok()?.decrypt_padded::<Pkcs7>(&mut bytes).ok()?;
    Some(plain.to_vec())
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let pairs = text.as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).ok());
    pairs.map(|pair| u8::from_str_radix(pair?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str = "open-sesame";

    fn fixture(name: &str) -> String {
        format!("{}/tests/fixtures/tls/{name}", pgherd_testing::ROOT)
    }

    fn read(path: &str, password: Option<&str>) -> Result<PrivateKeyDer<'static>, TlsError> {
        parse(&Pem::read(path)?, password)
    }

    fn error(name: &str, password: Option<&str>) -> String {
        read(&fixture(name), password).unwrap_err().to_string()
    }

    #[test]
    fn encrypted_keys_are_decrypted() {
        let plain = read(&fixture("plain.pem"), None).unwrap();
        assert_eq!(read(&fixture("plain.pem"), Some("anything")).unwrap(), plain);
        for name in ["locked.pem", "scrypt.pem"] {
            assert_eq!(read(&fixture(name), Some(PASSWORD)).unwrap().secret_der(), plain.secret_der(), "{name}");
        }
    }

    #[test]
    fn keys_in_the_older_encrypted_format_can_be_read() {
        let key = read(&fixture("old.pem"), Some(PASSWORD)).unwrap();
        assert!(matches!(key, PrivateKeyDer::Sec1(_)));
        assert!(super::super::provider().key_provider.load_private_key(key).is_ok());
    }

    #[test]
    fn a_key_beside_certificates_is_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("both.pem").display().to_string();
        let both = ["cert.pem", "locked.pem", "cert.pem"].map(|name| std::fs::read_to_string(fixture(name)).unwrap());
        std::fs::write(&path, both.concat()).unwrap();
        assert!(read(&path, Some(PASSWORD)).is_ok());
    }

    #[test]
    fn errors_explain_how_to_fix_the_key() {
        assert!(error("locked.pem", None).contains("keyfile_password"));
        assert!(error("locked.pem", Some("wrong")).contains("is the password right?"));
        assert!(error("old.pem", Some("wrong")).contains("is the password right?"));
        assert!(error("old.pem", None).contains("keyfile_password"));
        assert!(error("cert.pem", None).contains("no usable private key"));
        assert!(error("none.pem", None).contains("none.pem"));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("junk.pem").display().to_string();
        std::fs::write(&path, format!("{BEGIN}\nAAAA\n{END}\n")).unwrap();
        assert!(read(&path, Some(PASSWORD)).unwrap_err().to_string().contains("cannot be decrypted"));
    }
}
