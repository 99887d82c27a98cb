//! What the service has to do on its own host.

use super::client::View;
use super::obstacle::Obstacle;
use super::settings::EtcdSettings;

/// How often etcd may end soon after its start before its data count as damaged.
const EARLY_ENDS: u32 = 3;

/// The state of this host.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OwnState {
    /// etcd runs here.
    pub(super) is_running: bool,
    /// There are data of etcd.
    pub(super) has_data: bool,
    /// How often in succession etcd has ended soon after its start.
    pub(super) early_ends: u32,
    /// The etcd cluster in which this host was in the list of hosts.
    pub(super) registered: Option<u64>,
    /// The list of servers contains only this host.
    pub(super) is_alone: bool,
}

/// What to do now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Duty {
    /// Let etcd run, or start it with its data.
    Run,
    /// Start etcd without data, as the server that was added for this host.
    Join,
    /// Start etcd as the first server of a new cluster.
    Found,
    /// Without a server: move old data aside, and announce that this host waits.
    Wait,
    /// The data are lost or damaged, and the others have a majority: remove this host's server from the list.
    Resign,
    /// The host was removed from the cluster.
    Leave,
    /// There is nothing to start: no server answers, or there is an obstacle.
    AskAgain,
}

/// Returns the duty of this host. `view`: the state that the majority has; `None`: there is none.
pub(super) fn duty(me: &EtcdSettings, own: OwnState, view: Option<&View>) -> Duty {
    let Some(view) = view else {
        return match (own.is_running || own.has_data, own.is_alone) {
            (true, _) => Duty::Run,
            (false, true) => Duty::Found,
            (false, false) => Duty::AskAgain,
        };
    };
    let Some(member) = view.member_at(&me.peer_url()) else {
        return if is_removed(me, own, view) { Duty::Leave } else { Duty::Wait };
    };
    if own.is_running || (own.has_data && own.early_ends < EARLY_ENDS) {
        Duty::Run
    } else if !own.has_data && member.name.is_empty() {
        Duty::Join
    } else {
        Duty::Resign
    }
}

/// What remains of a duty while something else than its data keeps etcd from running. The list of servers stays as it
/// is: a new server would fail, too, and this host may be a copy of the one that has the server.
pub(super) fn despite(obstacle: &Obstacle, duty: Duty, own: OwnState) -> Duty {
    match duty {
        Duty::Leave => duty,
        Duty::Run | Duty::Join | Duty::Found if !obstacle.forbids_start() => duty,
        Duty::Resign if own.has_data && !obstacle.forbids_start() => Duty::Run,
        Duty::Run | Duty::Join | Duty::Found | Duty::Resign | Duty::Wait | Duty::AskAgain => Duty::AskAgain,
    }
}

/// Whether this host was in the list of hosts and is not any more.
pub(super) fn is_removed(me: &EtcdSettings, own: OwnState, view: &View) -> bool {
    own.registered == Some(view.cluster) && !is_listed(me, view)
}

/// Whether this host is in the list of hosts. A host that has replaced it has the same name but another address.
pub(super) fn is_listed(me: &EtcdSettings, view: &View) -> bool {
    view.hosts.get(&me.name).is_some_and(|host| host.peer_url == me.peer_url())
}

#[cfg(test)]
mod tests {
    use super::super::client::{EtcdMember, HostKey};
    use super::*;

    fn me() -> EtcdSettings {
        let text = "{name: a, address: 10.0.0.1, client_port: 2379, peer_port: 2380, directory: /d, servers_file: /s, \
                    ca_file: /ca, cert_file: /cert, key_file: /key}";
        serde_json::from_value(pgherd_config::yaml::read(text).unwrap()).unwrap()
    }

    fn view(is_listed: bool, server: Option<&str>) -> View {
        let me = me();
        let host = HostKey { name: me.name.clone(), peer_url: me.peer_url(), client_url: me.client_url() };
        let member =
            |name: &str| EtcdMember { name: name.to_owned(), peer_urls: vec![me.peer_url()], ..EtcdMember::default() };
        View {
            cluster: 7,
            members: server.map(member).into_iter().collect(),
            hosts: is_listed.then(|| (me.name.clone(), host)).into_iter().collect(),
            ..View::default()
        }
    }

    #[test]
    fn the_duty_follows_from_data_and_list() {
        let own = OwnState { registered: Some(7), ..OwnState::default() };
        let data = OwnState { has_data: true, ..own };
        let damaged = OwnState { early_ends: EARLY_ENDS, ..data };
        let alone = OwnState { is_alone: true, ..own };
        let elsewhere = OwnState { registered: Some(6), ..own };
        for (own, view, expected) in [
            (data, None, Duty::Run),
            (damaged, None, Duty::Run),
            (alone, None, Duty::Found),
            (own, None, Duty::AskAgain),
            (data, Some(view(true, Some("a"))), Duty::Run),
            (damaged, Some(view(true, Some("a"))), Duty::Resign),
            (own, Some(view(true, Some("a"))), Duty::Resign),
            (own, Some(view(true, Some(""))), Duty::Join),
            (data, Some(view(true, Some(""))), Duty::Run),
            (data, Some(view(true, None)), Duty::Wait),
            (own, Some(view(false, None)), Duty::Leave),
            (data, Some(view(false, Some("a"))), Duty::Run),
            (elsewhere, Some(view(false, None)), Duty::Wait),
        ] {
            assert_eq!(duty(&me(), own, view.as_ref()), expected, "{own:?} {view:?}");
        }
    }

    #[test]
    fn an_obstacle_never_changes_the_list_of_servers() {
        use Duty::{AskAgain, Found, Join, Leave, Run};
        let empty = OwnState { registered: Some(7), ..OwnState::default() };
        let data = OwnState { has_data: true, ..empty };
        let failing = OwnState { early_ends: EARLY_ENDS, ..data };
        let elsewhere =
            [Obstacle::ForeignAddress(me().address), Obstacle::UsedPort((me().address, 2379).into(), String::new())];
        let here = [Obstacle::Disk(String::new(), String::new()), Obstacle::Program];
        for (own, view, if_elsewhere, if_here) in [
            (data, Some(view(true, Some("a"))), AskAgain, Run),
            (failing, Some(view(true, Some("a"))), AskAgain, Run),
            (failing, None, AskAgain, Run),
            (empty, Some(view(true, Some("a"))), AskAgain, AskAgain),
            (empty, Some(view(true, Some(""))), AskAgain, Join),
            (data, Some(view(true, None)), AskAgain, AskAgain),
            (OwnState { is_alone: true, ..empty }, None, AskAgain, Found),
            (data, Some(view(false, None)), Leave, Leave),
        ] {
            let usual = duty(&me(), own, view.as_ref());
            for (obstacles, expected) in [(&elsewhere, if_elsewhere), (&here, if_here)] {
                for obstacle in obstacles {
                    assert_eq!(despite(obstacle, usual, own), expected, "{obstacle:?} {own:?} {view:?}");
                }
            }
        }
    }

    #[test]
    fn a_host_with_the_same_name_and_another_address_has_replaced_this_one() {
        let mut other = view(true, None);
        other.hosts.get_mut("a").unwrap().peer_url = "https://10.0.0.2:2380".to_owned();
        let own = OwnState { registered: Some(7), ..OwnState::default() };
        assert_eq!(duty(&me(), own, Some(&other)), Duty::Leave);
    }
}
