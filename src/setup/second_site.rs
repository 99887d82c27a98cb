//! `pgherd init --standby-of`: the first host of a second site. It gets the authority, the passwords and the settings
//! as `join` does, and a DCS of its own as `init` does.

use serde_json::{Map, Value, json};

use pgherd_agent::commands::cli::{InitArgs, JoinArgs};
use pgherd_api::invitation::JoinAnswer;
use pgherd_config::generate::map_at;
use pgherd_config::merge;
use pgherd_config::new_member::etcd_section;
use pgherd_etcd as etcd;
use pgherd_io::failure::{Failure, FailureKind};

use super::backups::{BackupPlace, Backups, check_program};
use super::debian::DebianServer;
use super::files::{Access, Writer};
use super::host::{self, Host, HostKind, Programs, USUAL_PORT};
use super::inviter::{Inviter, Purpose, invitation};
use super::join::{moved, write_files};
use super::places::Places;
use super::{external_dcs, introduce, peers, say, write_etcd, write_identity, write_member};

/// The sections of a member's file that belong to its site.
const OF_THE_SITE: [&str; 9] =
    ["bootstrap", "backup", "etcd3", "etcd", "consul", "zookeeper", "exhibitor", "kubernetes", "raft"];

/// Checks this host, asks `member` of the first site, and writes all files.
pub(super) async fn write(args: &InitArgs, member: &str, places: &Places, writer: &Writer) -> Result<(), Failure> {
    let InitArgs { token, token_file, host, .. } = args.clone();
    let join =
        JoinArgs { member: member.to_owned(), token, token_file, creates_site: true, host, ..JoinArgs::default() };
    let inviter = Inviter::begin(&join, places, invitation(&join, places).await?).await?;
    let (dcs, kind) = match &args.dcs {
        Some(source) => (Some(external_dcs::settings(source, &args.cluster).await?), HostKind::Member),
        None => etcd::check_program(None).await.map(|()| (None, HostKind::Both)).map_err(Failure::new)?,
    };
    let unused = DebianServer::unused_at(args.host.port.unwrap_or(USUAL_PORT), writer)?;
    let mut host = Host::choose(&args.host, Some(inviter.address), kind, unused.as_ref().map(|it| it.port))?;
    let mut answer = inviter.check(&mut host).await?;
    check_answer(args, &answer)?;
    let programs = Programs::find(answer.server_version.map(|found| found / host::MAJOR))?;
    let data_dir = args.host.data_dir.as_deref().and_then(|dir| std::path::absolute(dir).ok());
    let data_dir = data_dir.unwrap_or_else(|| places.data(&answer.scope, programs.major));
    if peers::system_id(&data_dir).is_some() {
        let dir = data_dir.display();
        return Err(Failure::new(format!(
            "a new site begins with a copy, and {dir} has data; move them, or use --data-dir"
        )));
    }
    peers::check_data_dir(&answer, &data_dir)?;
    host::check_writable(&data_dir, writer)?;
    let (place, cluster) = (BackupPlace::check(args, writer).await?, &args.cluster);
    if place.is_some() {
        check_program(programs.major).map_err(Failure::new)?;
    }
    if let Some(BackupPlace { repository, .. }) = &place
        && Backups::read(repository, cluster, writer).await?.exist()
    {
        return Err(Failure::new(format!(
            "{repository} has backups of {cluster}; each site needs a directory of its own"
        )));
    }
    if !writer.is_dry_run {
        answer = inviter.enter(&mut host, Purpose::Files, writer).await?;
    }
    introduce(&host, dcs.is_none(), programs.major, &data_dir);
    unused.iter().try_for_each(|server| server.give_way(writer))?;
    write_files(&answer, |path| path != places.servers(), writer, places)?;
    write_identity(writer, places, &host)?;
    writer.directory(&places.config.join(Places::secrets(&answer.scope)), Access::All)?;
    if dcs.is_none() {
        write_etcd(writer, places, &host, None)?;
    }
    let mut document = member_document(&answer, dcs, places);
    merge::patch(&mut document, &host.member(&args.host, places, &data_dir, &programs).settings());
    match place {
        Some(place) => place.add_to(&mut document, args, places, writer)?,
        None if answer.document.contains_key("backup") => say(
            "Warning: without --backup, no backups are made while this site writes. A section\n`backup` in the file of \
             each member adds them later",
        ),
        None => {}
    }
    // The schedule of the first site comes before the usual one.
    merge::patch(map_at(&mut document, &["bootstrap", "dcs"]), &answer.site_settings.unwrap_or_default());
    write_member(writer, places, &answer.scope, &document)
}

fn check_answer(args: &InitArgs, answer: &JoinAnswer) -> Result<(), Failure> {
    let why = if answer.site_settings.is_none() {
        format!("{} does not know second sites; update pgherd there", answer.name)
    } else if answer.scope != args.cluster {
        format!("the cluster is called {}, in both sites; use that name", answer.scope)
    } else {
        return Ok(());
    };
    Err(Failure::new(why).of_kind(FailureKind::Usage))
}

/// The file of the inviting member, with this DCS or the site's own etcd.
fn member_document(answer: &JoinAnswer, dcs: Option<Map<String, Value>>, places: &Places) -> Map<String, Value> {
    let mut document = moved(answer, places);
    document.retain(|key, _| !OF_THE_SITE.contains(&key.as_str()));
    let text = json!(document).to_string();
    for file in answer.other_files.iter().filter(|file| text.contains(file.as_str())) {
        say(&format!("This host needs {file}, too: copy it from {}", answer.name));
    }
    let servers = ("hosts_file", Value::from(places.servers().display().to_string()));
    let own = || Map::from_iter([("etcd3".to_owned(), etcd_section(&places.tls().display().to_string(), servers))]);
    document.extend(dcs.unwrap_or_else(own));
    document
}
