//! User data for cloud-init, with which a machine becomes a member of a fleet.

use serde_json::json;

use pgherd_config::yaml;

/// A file for the machines.
pub struct MachineFile {
    /// Its whole path there.
    pub path: String,
    /// Its content.
    pub text: String,
    /// PostgreSQL's user reads it, and not only root.
    pub is_for_services: bool,
}

/// The files are written after the packages, which create the group `postgres`.
pub fn configuration(files: &[MachineFile]) -> String {
    let entry = |file: &MachineFile| {
        let (owner, permissions) = if file.is_for_services { ("root:postgres", "0640") } else { ("root:root", "0600") };
        json!({"path": file.path, "owner": owner, "permissions": permissions, "defer": true, "content": file.text})
    };
    let document = json!({
        "write_files": Vec::from_iter(files.iter().map(entry)),
        "runcmd": ["systemctl enable --now pgherd-up"],
    });
    format!(
        "#cloud-config\n# For an image with pgherd, PostgreSQL, etcd and pgBackRest.\n\
         # Keep it secret: it gives full control. It has the fleet's key, and any keys of the repository and\n\
         # passphrase of the backups that the fleet's file names. Every process on a machine can usually fetch it.\n{}",
        yaml::write(&document, false).trim_end()
    )
}
