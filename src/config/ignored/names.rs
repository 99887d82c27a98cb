//! The names of all settings, by section.

use crate::dcs::DCS_SECTIONS;
use crate::overlay::{AUTHENTICATION_KEYS, PROGRAMS, USERS};
use crate::postgresql::LOCAL_ONLY;

/// The two kinds of documents with settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Document {
    /// A member's file.
    File,
    /// The dynamic configuration.
    Dynamic,
}

/// What a section may contain besides its known settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Others {
    None,
    /// Sections of custom methods.
    Sections,
    /// Settings of other tools, and anchors of YAML.
    Anything,
    /// Custom tags, which may have the name of any setting.
    Tags,
}

/// The top-level settings of the dynamic configuration that Patroni or pgherd reads.
pub const DYNAMIC_SETTINGS: &str = "backup check_timeline citus_removed failsafe_mode fast_failover ignore_slots \
    loop_wait manage_synchronized_standby_slots master_start_timeout master_stop_timeout max_timelines_history \
    maximum_lag_on_failover maximum_lag_on_syncnode member_slots_ttl pause pause_until permanent_replication_slots \
    permanent_slots poolers postgresql prewarm primary_race_backoff primary_start_timeout primary_stop_timeout \
    retry_timeout slots standby_cluster stop_timeout synchronous_mode synchronous_mode_strict synchronous_node_count \
    sites ttl upgrade";

const FILE: &str = "scope name namespace site thread_pool_size thread_stack_size postgresql tags watchdog restapi ctl \
    log backup bootstrap citus";

/// The settings of `postgresql` that both documents may have.
const POSTGRESQL: &str = "backup basebackup before_stop bin_dir bin_name callbacks config_base_name \
    create_replica_method create_replica_methods custom_conf database keep_failed_copies keep_failed_size krbsrvname \
    parameters parameters_primary parameters_replica parameters_standby_leader pg_ctl_timeout pg_hba pg_hba_primary \
    pg_hba_replica pg_hba_standby_leader pg_hosts pg_hosts_primary pg_hosts_replica pg_hosts_standby_leader pg_ident \
    pg_ident_primary pg_ident_replica pg_ident_standby_leader pre_promote recovery_conf \
    remove_data_directory_on_diverged_timelines remove_data_directory_on_rewind_failure rewind use_pg_rewind use_slots \
    use_unix_socket use_unix_socket_repl declared memory";

/// Where early versions of Patroni had the member's name and the users.
const OLD_LAYOUT: [&str; 4] = ["name", "pg_rewind", "replication", "superuser"];

const ZOOKEEPER: &str = "hosts use_ssl cacert cert key key_password verify set_acls auth_data";

/// The settings of the section with these keys. `None`: it is no section, or its names are not pgherd's.
pub(super) fn known(document: Document, keys: &[&str]) -> Option<(Vec<&'static str>, Others)> {
    use Document::{Dynamic, File};
    let words = |text: &'static str, more: &[&'static str]| text.split(' ').chain(more.iter().copied()).collect();
    let names = match (document, keys) {
        (File, []) => return Some((words(FILE, &DCS_SECTIONS), Others::Anything)),
        (File, ["postgresql"]) => {
            return Some((words(POSTGRESQL, &[&LOCAL_ONLY[..], &OLD_LAYOUT].concat()), Others::Sections));
        }
        (Dynamic, ["postgresql"]) => return Some((words(POSTGRESQL, &[]), Others::Sections)),
        (File, ["bootstrap"]) => {
            return Some((
                words("dcs method initdb pg_hba post_bootstrap post_init users backup", &[]),
                Others::Sections,
            ));
        }
        (File, ["tags"]) => {
            let tags =
                "nofailover failover_priority nosync sync_priority noloadbalance clonefrom replicatefrom nostream";
            return Some((words(tags, &[]), Others::Tags));
        }
        (File, ["postgresql", "authentication"]) => USERS.into(),
        (File, ["postgresql", "authentication", _]) => AUTHENTICATION_KEYS.into(),
        (File | Dynamic, ["postgresql", "bin_name"]) => PROGRAMS.into(),
        (File | Dynamic, ["postgresql", "callbacks"]) => {
            words("on_start on_stop on_restart on_reload on_role_change", &[])
        }
        (File, ["exhibitor"]) => words(ZOOKEEPER, &["port", "poll_interval"]),
        (File, keys) => words(of_file(keys)?, &[]),
        (Dynamic, keys) => words(of_dynamic(keys)?, &[]),
    };
    Some((names, Others::None))
}

fn of_file(keys: &[&str]) -> Option<&'static str> {
    Some(match keys {
        ["log"] => {
            "type level traceback_level format dateformat static_fields max_queue_size dir stdout file_num file_size \
             mode loggers deduplicate_heartbeat_logs"
        }
        ["restapi"] => {
            "listen connect_address authentication auth certfile keyfile keyfile_password cafile ciphers \
             verify_client allowlist allowlist_include_members http_extra_headers https_extra_headers \
             request_queue_size handshake_timeout request_timeout certificate_roles server_tokens thread_pool_size"
        }
        ["ctl"] => "authentication auth insecure cacert authority certfile keyfile keyfile_password passfile members",
        ["restapi" | "ctl", "authentication"] => "username password",
        ["watchdog"] => "mode device safety_margin driver guard",
        ["citus"] => "group database databases trust_certificates",
        ["backup"] => {
            "engine stanza repository encryption_key_file process_max program options server commands environment \
             time_limit"
        }
        ["backup", "server"] => "listen connect_address certfile keyfile cafile clients",
        ["backup", "commands"] => "create create_full list restore archive_push archive_get expire verify",
        ["etcd" | "etcd3"] => {
            "host hosts hosts_file port url proxy use_proxies srv discovery_srv srv_domain srv_suffix protocol \
             username password cacert cert key"
        }
        ["consul"] => {
            "host url port scheme token verify cacert cert key dc consistency checks register_service service_tags \
             service_check_interval service_check_tls_server_name"
        }
        ["zookeeper"] => ZOOKEEPER,
        ["kubernetes"] => {
            "namespace labels scope_label role_label leader_label_value follower_label_value \
             standby_leader_label_value tmp_role_label bootstrap_labels use_endpoints pod_ip ports cacert context \
             kubeconfig retriable_http_codes bypass_api_service"
        }
        _ => return None,
    })
}

fn of_dynamic(keys: &[&str]) -> Option<&'static str> {
    Some(match keys {
        [] => DYNAMIC_SETTINGS,
        ["standby_cluster"] => {
            "archive_cleanup_command create_replica_methods host port primary_slot_name recovery_min_apply_delay \
             restore_command use_member_name"
        }
        ["backup"] => "schedule retention stale_after untested_after target maximum_lag",
        ["backup", "retention"] => "full days",
        _ => return None,
    })
}

/// The keys of all settings at and below a section, those with fewer keys first.
pub fn below<'a>(document: Document, section: &[&'a str]) -> Vec<Vec<&'a str>> {
    let children = |keys: &[&'a str]| -> Vec<Vec<&'a str>> {
        let names = known(document, keys).map(|(names, _)| names).unwrap_or_default();
        names.into_iter().map(|name| [keys, &[name]].concat()).collect()
    };
    let (mut all, mut next) = (children(section), 0);
    while next < all.len() {
        all.extend(children(&all[next]));
        next += 1;
    }
    all
}
