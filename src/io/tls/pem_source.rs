//! Where certificates and keys come from: a file, or the value of a setting.

use std::fs::File;
use std::io::Read as _;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::TlsError;

/// How much of a file is read, in bytes. The CA bundle of an operating system has about 250 kB. A path may also lead to
/// a device without an end.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Certificates or a key in PEM form.
#[derive(Clone, Copy)]
pub(crate) enum PemSource<'a> {
    /// The path of a file.
    File(&'a str),
    Text {
        setting: &'a str,
        text: &'a [u8],
    },
}

impl<'a> PemSource<'a> {
    /// The file or the setting, for messages.
    pub(super) fn name(self) -> &'a str {
        match self {
            Self::File(name) | Self::Text { setting: name, .. } => name,
        }
    }

    pub(super) fn read(self) -> Result<Vec<u8>, TlsError> {
        let path = match self {
            Self::File(path) => path,
            Self::Text { text, .. } => return Ok(text.to_vec()),
        };
        let mut content = Vec::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut content));
        read.map(|_| content).map_err(|source| TlsError::Read { path: path.to_owned(), source })
    }

    /// All certificates; at least one.
    pub(super) fn certificates(self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let content = |problem: String| TlsError::Content { path: self.name().to_owned(), problem };
        let pem = self.read()?;
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
        let found = found.map_err(|error| content(format!("not a PEM file of certificates ({error})")))?;
        if found.is_empty() {
            return Err(content("no certificate in it; it must be in PEM form".to_owned()));
        }
        Ok(found)
    }
}
