//! `POST /reload`. Patroni answers before it reads its files. With `verify`, the agent looks at them first.

use hyper::StatusCode;
use sha2::{Digest as _, Sha256};

use super::request::ApiRequest;
use super::rest_backend::{FilesOnDisk, RestBackend};
use super::wire::ApiResponse;

/// The status if the files have an error.
pub const INVALID: u16 = StatusCode::UNPROCESSABLE_ENTITY.as_u16();

/// The status if the agent's disk does not answer.
pub const UNKNOWN: u16 = StatusCode::GATEWAY_TIMEOUT.as_u16();

/// Accepts all valid files, in place of a digest.
pub const ANY: &str = "any";

/// The path of a reload for which the files must have this [`digest`].
pub fn path(digest: &str) -> String {
    format!("/reload?verify={digest}")
}

/// The SHA-256 of the texts of these files, in hexadecimal digits. Their names do not count.
pub fn digest(files: &[(String, String)]) -> String {
    let digest = files.iter().fold(Sha256::new(), |digest, (_, text)| digest.chain_update(text)).finalize();
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub(super) async fn answer(node: &dyn RestBackend, request: &ApiRequest) -> ApiResponse {
    let scheduled = (StatusCode::ACCEPTED, "reload scheduled");
    let (status, text) = match request.query.get("verify") {
        None => scheduled,
        Some(wanted) => match node.files_on_disk().await {
            Some(FilesOnDisk { digest, .. }) if wanted != ANY && digest != *wanted => {
                return ApiResponse::text(StatusCode::PRECONDITION_FAILED, "its files have other settings");
            }
            Some(FilesOnDisk { are_valid: true, .. }) => scheduled,
            Some(_) => (StatusCode::UNPROCESSABLE_ENTITY, "its configuration file has an error"),
            None => (StatusCode::GATEWAY_TIMEOUT, "it is not known whether its configuration file can be read"),
        },
    };
    // The loop keeps the old settings if the files have an error, and logs that error.
    node.reload();
    ApiResponse::text(status, text)
}
