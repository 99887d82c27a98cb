//! Checks that a standby has replayed a new password. Until then, a login there succeeds with the old password.

use std::collections::BTreeMap;

use pgherd_answers::view::parts;
use pgherd_api::Client;
use pgherd_api::login::DatabaseUser;
use pgherd_cluster::sites::SiteRecord;
use pgherd_cluster::{ClusterView, Lsn, MemberName};

/// The change of a password in the WAL.
pub(super) struct PasswordCommit<'a> {
    pub(super) view: &'a ClusterView,
    pub(super) user: DatabaseUser,
    /// For each leader, a position after the commit.
    pub(super) positions: BTreeMap<MemberName, Lsn>,
}

impl PasswordCommit<'_> {
    /// Fails unless the server at which this member tries its login has the new password.
    pub(super) async fn check_replay(&self, client: &Client, member: &MemberName) -> Result<(), String> {
        let far = SiteRecord::of(self.view).map(|record| record.other).filter(|it| it.members.contains_key(member));
        let server = match (self.user, &far) {
            (DatabaseUser::Superuser, _) => member,
            (DatabaseUser::Replication | DatabaseUser::Rewind, Some(site)) => &site.leader,
            (DatabaseUser::Replication | DatabaseUser::Rewind, None) => return Ok(()),
        };
        self.check_server(client, server).await
    }

    /// Fails while the server of this member still accepts the old password.
    pub(super) async fn check_server(&self, client: &Client, server: &MemberName) -> Result<(), String> {
        if self.positions.contains_key(server) {
            return Ok(());
        }
        let both = self.view.with_other_site();
        let find = |keys: &ClusterView| {
            Some((keys.member(server)?.api_url()?.to_owned(), *self.positions.get(keys.leader_name()?)?))
        };
        let unknown = || format!("it is not known whether {server} has replayed the new password");
        let (api_url, commit) = parts(&both).find_map(find).ok_or_else(unknown)?;
        let status = client.node_status(&api_url).await.map_err(|error| format!("{}: {error}", unknown()))?;
        let replayed = status.data.get("xlog").and_then(|wal| wal["replayed_location"].as_u64()).ok_or_else(unknown)?;
        if replayed >= commit.0 { Ok(()) } else { Err(format!("{server} has not replayed the new password")) }
    }
}
