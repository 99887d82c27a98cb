//! Gives the member the login at the store that this machine's file has, when the member's own login is refused.
//!
//! The record uses the fleet's file, and the backups use the member's. After a key was revoked and replaced in the
//! fleet's file, the fleet would otherwise look whole although no machine could archive.

use std::path::Path;

use serde_json::{Map, Value, json};

use pgherd_config::fleet::FleetConfig;
use pgherd_ctl::Exit;
use pgherd_io::failure::Failure;
use pgherd_io::files;
use pgherd_io::record::{self, FleetStore};

use super::Machine;
use super::steps::pgherdctl;
use crate::setup::files::Access;
use crate::setup::{member_text, read_member, reset, say};

impl Machine<'_> {
    /// Call this only when the machine's own login has just read the record. Sends no request if both are the same.
    pub(super) async fn pass_login_on(&self) -> Result<(), Failure> {
        let (scope, path) = (&self.config.scope, self.places.member(&self.config.scope));
        let Some(member) = read_member(&path)? else { return Ok(()) };
        let mut changed = member.clone();
        self.config.use_own_login(&mut changed);
        // If the machine's own login fails now, too, the store is down.
        if changed == member || self.member_reaches_store(&path, &member).await || !reaches_store(self.config).await {
            return Ok(());
        }
        let failed = || Failure::new(format!("the store refuses the login in {}", path.display()));
        let before = std::fs::read_to_string(&path).map_err(|error| failed().because(error))?;
        let write =
            |text: &str| files::replace_content(&path, text.as_bytes()).map_err(|error| failed().because(error));
        write(&member_text(&path, scope, &changed))?;
        let name = &self.note.get().name;
        // The agent may have no right to read the secret files that the fleet's file names.
        if let Err(error) = pgherdctl(&path, &["reload", scope, name, "--yes"], Exit::Done).await {
            return write(&before).and(Err(failed().because(error)));
        }
        // The new text lacks the operator's comments.
        let kept = format!("{}{}", path.display(), reset::ending());
        self.writer.create(Path::new(&kept), &before, Access::Service)?;
        say(&format!("{name} now uses the login at the store that the fleet's file has; its earlier file is {kept}"));
        Ok(())
    }

    /// Whether the section `backup` of the member's file at `path` leads to the record.
    async fn member_reaches_store(&self, path: &Path, member: &Map<String, Value>) -> bool {
        let text = json!({"scope": self.config.scope, "fleet": {"size": 1}, "backup": member.get("backup")});
        let Ok(mut config) = record::parse_config(path, &text.to_string()) else { return false };
        config.key_file.clone_from(&self.config.key_file);
        reaches_store(&config).await
    }
}

async fn reaches_store(config: &FleetConfig) -> bool {
    let Ok(store) = FleetStore::of(config) else { return false };
    store.exists().await.is_ok()
}
