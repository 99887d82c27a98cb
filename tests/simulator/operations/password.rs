//! The model of `rotate` for the password of a role, and of the operator who replaces the members' files.

use std::time::Duration;

use parking_lot::Mutex;
use pgherd::cluster::MemberName;
use pgherd::cluster::operations::order::{Order, OrderTerms};
use pgherd::operations::password::{CheckFailure, PasswordPlan, PasswordPorts, StoredPassword};
use tokio::time::Instant;

use super::client::ModelClient;
use super::replicated::Replicated;
use super::stage::Stage;
use crate::server::Server;
use crate::simulation::SimResult;

/// The time that the operator needs for each file.
const FILE_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct RolePassword {
    is_new: Replicated<bool>,
    /// When the operator began to replace the files.
    told_at: Mutex<Option<Instant>>,
    /// The operator leaves the files as they are.
    pub(super) is_ignored: Mutex<bool>,
    other_writer: Mutex<Option<String>>,
}

impl RolePassword {
    pub(super) fn is_new_on(&self, server: &Server) -> bool {
        self.is_new.on(server)
    }

    pub(super) fn is_in_file(&self, member: usize) -> bool {
        self.told_at.lock().is_some_and(|told| told.elapsed() > FILE_TIME * (member as u32 + 1))
    }
}

impl ModelClient {
    pub(super) fn password_plan(&self) -> PasswordPlan {
        PasswordPlan {
            role: Some("replicator".to_owned()),
            members: self.servers.names.clone(),
            within: Duration::from_secs(10),
            can_take_back: true,
            ..PasswordPlan::default()
        }
    }

    async fn store_password(&self, is_new: bool) -> Result<(), String> {
        let store = |stored: &mut bool| {
            *stored = is_new;
            Ok(())
        };
        self.models.password.is_new.change(&self.servers, store).await
    }
}

impl PasswordPorts for ModelClient {
    type Error = String;

    async fn set(&mut self) -> Result<(), String> {
        let is_lost = self.world.lock().liar == Some("password");
        self.store_password(!is_lost).await?;
        let password = &self.models.password;
        if !*password.is_ignored.lock() && !is_lost {
            password.told_at.lock().get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    async fn take_back(&mut self) -> Result<(), String> {
        assert!(!self.models.password.is_in_file(0), "a member needs the new password");
        self.store_password(false).await
    }

    /// As with real members, a login does not show which of the two passwords has worked.
    async fn check(&mut self, member: &MemberName) -> Result<(), CheckFailure> {
        let (index, password) = (self.servers.index(member).unwrap(), &self.models.password);
        tokio::time::sleep(Duration::from_millis(50)).await;
        let server = &self.servers.state().servers[index];
        if !(server.is_writable() || server.is_streaming()) {
            return Err(CheckFailure::Unknown("it does not answer".to_owned()));
        }
        let fits = password.is_new_on(server) == password.is_in_file(index);
        if fits { Ok(()) } else { Err(CheckFailure::NoLogin("wrong password".to_owned())) }
    }

    async fn other_writer(&mut self) -> Option<String> {
        self.models.password.other_writer.lock().clone()
    }

    async fn stored(&mut self) -> StoredPassword {
        match self.models.password.is_new.read(&self.servers).await {
            Ok(true) => StoredPassword::New,
            Ok(false) => StoredPassword::Other,
            Err(why) => StoredPassword::Unknown(why),
        }
    }
}

#[test]
fn a_change_of_a_password_ends_when_another_site_has_taken_over() {
    let ended: SimResult = crate::seeds::in_paused_time(async {
        let mut stage = Stage::new().await?;
        *stage.models.password.is_ignored.lock() = true;
        let id = stage.give(&Order::RotatePassword, OrderTerms::default()).await?.unwrap();
        stage.until("the wait", |stage| super::phase(stage, &id) == "await_files").await?;
        *stage.models.password.other_writer.lock() = Some("west".to_owned());
        stage.run_for(Duration::from_secs(5)).await?;
        let advice = stage.run(&id).outcome.and_then(|outcome| outcome.next);
        assert!(advice.is_some_and(|it| it.contains("in site west")), "{:?}", stage.run(&id));
        Ok(())
    });
    ended.unwrap();
}
