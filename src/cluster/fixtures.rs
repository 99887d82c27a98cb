//! Values for the tests of this crate and of those above it.

use crate::Lsn;
use crate::backup::{Backup, BackupKind};
use crate::etcd_state::{EtcdHost, EtcdSeat, EtcdState};

/// An empty backup. `ended` is in seconds since the epoch, and is also its name.
pub fn backup(kind: BackupKind, ended: i64) -> Backup {
    Backup {
        name: format!("{ended}"),
        kind,
        started: ended - 10,
        ended,
        size_bytes: 0,
        stored_bytes: 0,
        wal: Default::default(),
        end_lsn: Lsn::ZERO,
        system_id: None,
        is_damaged: false,
        needs: Vec::new(),
        points: Vec::new(),
        drill: None,
        read_from: None,
    }
}

/// The hosts `a`, `b` and so on, as `a` sees them. `V`: a voter, `L`: a learner, in lower case if it is silent;
/// `-`: no server.
pub fn etcd_state(seats: &str) -> EtcdState {
    let host = |(seat, name): (char, char)| EtcdHost {
        name: name.to_string(),
        seat: match seat.to_ascii_uppercase() {
            'V' => EtcdSeat::Voter,
            'L' => EtcdSeat::Learner,
            _ => EtcdSeat::Waiting,
        },
        answers: seat.is_uppercase(),
        version: seat.is_uppercase().then(|| "3.5.16".to_owned()),
        problem: None,
    };
    let has_majority = seats.matches('V').count() > seats.matches('v').count();
    let hosts = seats.chars().zip('a'..).map(host).collect();
    EtcdState { has_majority, hosts, own_host: Some("a".to_owned()), has_units: true, ..EtcdState::default() }
}
