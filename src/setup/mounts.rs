//! The drop-in that lets systemd start a member only after the volumes of its directories.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use pgherd_config::LocalConfig;
use pgherd_io::failure::Failure;
use pgherd_io::files;

/// The drop-in for the member of this cluster.
pub(super) fn drop_in_file(cluster: &str) -> PathBuf {
    format!("/etc/systemd/system/pgherd@{cluster}.service.d/mounts.conf").into()
}

/// Writes the drop-in for the unit of this member. `true`: it has changed, so systemd must read it again.
pub(super) fn write_drop_in(local: &LocalConfig) -> Result<bool, Failure> {
    let setting = |section: &str, key: &str| Some(Path::new(local.document.get(section)?.get(key)?.as_str()?));
    let text = drop_in(setting("postgresql", "data_dir"), setting("backup", "repository"));
    let path = drop_in_file(&local.scope);
    if std::fs::read_to_string(&path).is_ok_and(|present| present == text) {
        return Ok(false);
    }
    let written = std::fs::create_dir_all(files::directory_of(&path))
        .and_then(|()| files::replace(&path, text.as_bytes(), 0o644));
    written.map_err(|error| Failure::new(format!("cannot write {}", path.display())).because(error))?;
    Ok(true)
}

/// The member needs its data. It only waits for the volume of its backups, and starts if that fails.
fn drop_in(data: Option<&Path>, backups: Option<&Path>) -> String {
    let mut text = "# Written by `pgherd init` or `pgherd join`.\n[Unit]\n".to_owned();
    if let Some(data) = data.filter(|path| path.is_absolute()) {
        let quoted = data.display().to_string().replace('%', "%%").replace('\\', r"\\").replace('"', "\\\"");
        let _ = writeln!(text, "RequiresMountsFor=\"{}\"", quoted.replace(char::is_control, " "));
    }
    let above = backups.filter(|path| path.is_absolute()).into_iter().flat_map(Path::ancestors);
    for directory in above.filter(|directory| directory.parent().is_some()) {
        let _ = writeln!(text, "After={}.mount", unit_name(directory));
    }
    text
}

/// As `systemd-escape --path` prints it.
fn unit_name(directory: &Path) -> String {
    let names: Vec<_> = directory.iter().skip(1).map(|name| name.as_encoded_bytes()).collect();
    let escaped = |(index, byte): (usize, u8)| match byte {
        b'/' => "-".to_owned(),
        b'.' if index > 0 => ".".to_owned(),
        byte if byte.is_ascii_alphanumeric() || b":_".contains(&byte) => char::from(byte).to_string(),
        byte => format!("\\x{byte:02x}"),
    };
    names.join(&b'/').into_iter().enumerate().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_needs_the_volume_of_its_data_and_waits_for_that_of_its_backups() {
        let text = drop_in(Some(Path::new("/srv/my 100%/data")), Some(Path::new("/mnt/nfs-1/pg.backup/")));
        let lines: Vec<&str> = text.lines().skip(1).collect();
        let expected = [
            "[Unit]",
            r#"RequiresMountsFor="/srv/my 100%%/data""#,
            r"After=mnt-nfs\x2d1-pg.backup.mount",
            r"After=mnt-nfs\x2d1.mount",
            "After=mnt.mount",
        ];
        assert_eq!(lines, expected);
        assert!(!drop_in(Some(Path::new("/data")), Some(Path::new("s3://bucket/demo"))).contains("After"));
    }
}
