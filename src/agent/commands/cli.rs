//! The command line of `pgherd`.
//!
//! Without a subcommand it runs the agent, with the same arguments as Patroni: a configuration file, or none if there
//! are only `PATRONI_*` variables. Called as `patroni`, for example through a symbolic link, it also answers
//! `--version` as Patroni does, and accepts abbreviated options, as Python's `argparse` does.

use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use pgherd_cluster::COMPATIBLE_VERSION;
use pgherd_config::fleet::FLEET_FILE;
use pgherd_postgres::processes::supervisor::SUBCOMMAND;

/// Run one member of a PostgreSQL high-availability cluster.
#[derive(Debug, Parser)]
#[command(name = "pgherd", version, args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// The agent's configuration: a YAML file in Patroni's format, or a directory of such files; without it only
    /// PATRONI_* variables are used. With --generate-config or --generate-sample-config, the file to write
    pub config: Option<PathBuf>,
    /// Check the configuration and exit: 0 if it can be used, 1 with a line per problem if not
    #[arg(long, group = "instead")]
    pub validate_config: bool,
    /// Write a sample configuration for this host and exit
    #[arg(long, group = "instead")]
    pub generate_sample_config: bool,
    /// Write a configuration made from a running PostgreSQL server and exit
    #[arg(long, group = "instead")]
    pub generate_config: bool,
    /// Print the configuration that `pgherd container` makes from the environment variables, without secrets, and exit
    #[arg(long, group = "instead")]
    pub spilo_config: bool,
    /// Connection string of a superuser for --generate-config; by default the PG* variables are used
    #[arg(long, value_name = "DSN")]
    pub dsn: Option<String>,
    /// With --validate-config, ports to listen on may be in use
    #[arg(long, short)]
    pub ignore_listen_port: bool,
    /// With --validate-config, print the configuration with the variables merged in
    #[arg(long, short)]
    pub print: bool,
    /// The subcommand; `None` runs the agent.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The subcommands of `pgherd`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the agent in a container that is configured by Spilo's environment variables
    ///
    /// It writes the configuration to `pgherd/pgherd.yml` in the directory RW_DIR (default: /run), and prepares the
    /// data directory. `pgherd --spilo-config` prints this configuration, and the variables that have no effect.
    Container,
    /// Serve the embedded store: one process that speaks etcd's v3 API
    ///
    /// It keeps what the agents need from etcd (keys, transactions, leases, watches) in one durable file. One process
    /// is one point of failure: use it for trials, and etcd itself in production.
    Dcs(DcsArgs),
    /// Start the embedded store and a three-member cluster on this machine
    ///
    /// The same command resumes the cluster of an earlier run. Ctrl-C stops everything that it has started.
    Demo(DemoArgs),
    /// Create a cluster on this host: PostgreSQL, etcd, certificates and passwords
    ///
    /// It prints the command with which other hosts join. Only root can set up services. With --dir, the command itself
    /// runs the member, until Ctrl-C. The same command continues after a failure, and starts the member again.
    Init(InitArgs),
    /// Add this host to a cluster that `pgherd init` has created
    ///
    /// `pgherdctl invite` prints this command with a token. The same command continues after a failure, and starts the
    /// member again.
    Join(JoinArgs),
    /// Take from this host what `init` or `join` has set up, to start over
    ///
    /// It lists the data, certificates, passwords and configuration, asks, stops PostgreSQL and etcd, and renames these
    /// files. It deletes nothing.
    Reset(ResetArgs),
    /// Keep this machine a member of a fleet: create, join or recover its cluster
    ///
    /// Every machine of the group runs this at every boot, with the same file; the unit `pgherd-up` does that.
    /// `pgherdctl fleet create` prepares the fleet once. The command runs until it is stopped, says what it waits for,
    /// and repeats what has failed.
    Up(UpArgs),
    /// Run the etcd server of this host, and keep the number of servers of the cluster right
    ///
    /// The service `pgherd-etcd` runs this on each host whose cluster has its own etcd. Of three or four hosts, three
    /// have a server; of five or more, five. The others wait, and replace a server that is lost.
    Etcd(EtcdArgs),
    /// Print the rules by which the agent decides, in their order
    ///
    /// The first rule that matches the situation decides. Log lines and `GET /journal` contain its number.
    Rules(RulesArgs),
    /// Replay the decisions of a journal, and show where this version decides differently
    ///
    /// `GET /journal` of the REST API returns the last decisions of an agent with their inputs. After SIGUSR1, they are
    /// in the agent's log.
    Replay(ReplayArgs),
    /// Stop PostgreSQL when the agent does not renew its lease in time; the agent starts this by itself
    #[command(hide = true)]
    Guard(GuardArgs),
    /// Run a program that must not outlive the agent; the agent starts this by itself
    #[command(hide = true)]
    Supervise(SuperviseArgs),
    /// Put the values of a Helm release in force; the chart starts this by itself
    #[command(hide = true, subcommand)]
    ChartHook(ChartHookStep),
}

/// The steps of the Helm chart's hook.
#[derive(Clone, Debug, Subcommand)]
pub enum ChartHookStep {
    /// Check the values, and save the objects before Helm changes them
    Before,
    /// Bring the members to the new objects, or back to the saved ones
    After,
    /// Restart a member, in a new pod if its pod is outdated
    Restart {
        /// Name of the member
        member: String,
    },
}

/// What `init` and `join` need to know of this host.
#[derive(Clone, Debug, Default, Args)]
pub struct HostArgs {
    /// Address of this host that the others reach; by default that of the way to other hosts. A host that is set up
    /// moves to it
    #[arg(long, value_name = "IP", value_parser = address)]
    pub address: Option<IpAddr>,
    /// Name of the member; by default the host name without its domain
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    /// Where this member runs, such as a data centre. A failover prefers the site of the last leader
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub site: Option<String>,
    /// Port of PostgreSQL; 5432 by default
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Port of the REST API; 8008 by default
    #[arg(long, value_name = "PORT")]
    pub api_port: Option<u16>,
    /// Port of etcd for clients; 2379 by default. Its servers use the next one for each other
    #[arg(long, value_name = "PORT")]
    pub etcd_port: Option<u16>,
    /// PostgreSQL's data directory; by default /var/lib/postgresql/VERSION/CLUSTER. `init` takes over a server that has
    /// its data there
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Write all files below this directory, set up no services, and run the member until Ctrl-C. Ports that are taken
    /// are replaced by free ones
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Check everything and print what would be written
    #[arg(long)]
    pub dry_run: bool,
}

/// Arguments of `init`.
#[derive(Clone, Debug, Default, Args)]
pub struct InitArgs {
    /// Name of the new cluster
    pub cluster: String,
    /// Major version of PostgreSQL; by default the one on PATH, or the newest
    #[arg(long, value_name = "VERSION", value_parser = pgherd_config::parameters::major_of_option)]
    pub pg_version: Option<u32>,
    /// Locale of the databases; C.UTF-8 by default, which sorts in the same way on every host
    #[arg(long, value_name = "NAME")]
    pub locale: Option<String>,
    /// Use this DCS instead of etcd servers on the members' hosts: a URL such as etcd3://10.0.0.5:2379, or a YAML file
    /// with its section
    #[arg(long, value_name = "URL|FILE", conflicts_with = "etcd_port")]
    pub dcs: Option<String>,
    /// Make backups with pgBackRest in this directory, which all hosts must share, or in a bucket: `s3://BUCKET/PATH`,
    /// with the variables `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and `AWS_REGION` or `AWS_ENDPOINT_URL`
    #[arg(long, value_name = "DIR|URL")]
    pub backup: Option<PathBuf>,
    /// Bring the cluster back from its backups there, after the loss of all its hosts
    #[arg(long, requires = "backup", conflicts_with_all = ["locale", "pg_version"])]
    pub restore: bool,
    /// With --restore: if a file of the WAL archive is missing, give up all that follows it
    #[arg(long, requires = "restore")]
    pub accept_loss: bool,
    /// Create a Citus cluster with this host as its coordinator, and this database; repeat it for several
    #[arg(long, value_name = "DATABASE", conflicts_with = "arbiter")]
    pub citus: Vec<String>,
    /// Only start etcd on this host, for a cluster that runs here with another DCS and shall move to servers of its own
    #[arg(long, alias = "witness")]
    #[arg(conflicts_with_all = ["site", "port", "api_port", "data_dir", "pg_version", "locale", "dcs", "backup"])]
    pub arbiter: bool,
    /// Create the second site of the cluster that has a member there; `pgherdctl invite --site` prints the line
    #[arg(long, value_name = "ADDRESS[:PORT]", requires = "site")]
    #[arg(conflicts_with_all = ["pg_version", "locale", "restore", "citus", "arbiter"])]
    pub standby_of: Option<String>,
    /// With --standby-of: the token of the invitation; other users can see an argument, so prefer the variable
    #[arg(long, value_name = "TOKEN", env = "PGHERD_TOKEN", hide_env_values = true, allow_hyphen_values = true)]
    pub token: Option<String>,
    /// A file with that token
    #[arg(long, value_name = "FILE", conflicts_with = "token", requires = "standby_of")]
    pub token_file: Option<PathBuf>,
    /// Restart an existing server without a question
    #[arg(long, short)]
    pub yes: bool,
    /// This host
    #[command(flatten)]
    pub host: HostArgs,
}

/// Arguments of `join`.
#[derive(Clone, Debug, Default, Args)]
pub struct JoinArgs {
    /// Any member that runs, with the port of its REST API unless that is 8008
    #[arg(value_name = "ADDRESS[:PORT]")]
    pub member: String,
    /// The token of the invitation; other users can see an argument, so prefer the variable. Without one, a terminal
    /// asks for it
    #[arg(long, value_name = "TOKEN", env = "PGHERD_TOKEN", hide_env_values = true, allow_hyphen_values = true)]
    // A script may add the option to a printed line that has it already.
    #[arg(overrides_with = "token")]
    pub token: Option<String>,
    /// A file with the token
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// In a Citus cluster, the group of this member: 0 is the coordinator, and a new number creates a worker
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(..=i64::from(i32::MAX)))]
    #[arg(overrides_with = "group")]
    pub group: Option<u32>,
    /// Bring that group back from its backups, after the loss of all its hosts
    #[arg(long, requires = "group", conflicts_with = "arbiter")]
    pub restore: bool,
    /// Run only etcd on this host, and no PostgreSQL: the third host for two with data, or after `init --arbiter`
    #[arg(long, alias = "witness", conflicts_with_all = ["site", "port", "api_port", "data_dir"])]
    pub arbiter: bool,
    /// These are the options of `init --standby-of`.
    #[arg(skip)]
    pub creates_site: bool,
    /// This host
    #[command(flatten)]
    pub host: HostArgs,
}

/// Arguments of `up`.
#[derive(Clone, Debug, Args)]
pub struct UpArgs {
    /// The file of the fleet
    #[arg(value_name = "FILE", default_value = FLEET_FILE)]
    pub file: PathBuf,
    /// Address of this host that the others reach; by default that of the way to other hosts
    #[arg(long, value_name = "IP", value_parser = address)]
    pub address: Option<IpAddr>,
    /// Port of PostgreSQL; 5432 by default
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Port of the REST API; 8008 by default
    #[arg(long, value_name = "PORT")]
    pub api_port: Option<u16>,
    /// Port of etcd for clients; 2379 by default. Its servers use the next one for each other
    #[arg(long, value_name = "PORT")]
    pub etcd_port: Option<u16>,
    /// Write all files below this directory, and run the member as a child of this command instead of a service
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
}

impl UpArgs {
    /// The same as options of `init` and `join`.
    pub fn host(&self) -> HostArgs {
        let Self { address, port, api_port, etcd_port, dir, .. } = self.clone();
        HostArgs { address, port, api_port, etcd_port, dir, ..HostArgs::default() }
    }
}

/// Arguments of `reset`.
#[derive(Clone, Debug, Args)]
pub struct ResetArgs {
    /// The directory that `init` or `join` has got with --dir
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Only list the files
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long, short)]
    pub yes: bool,
    /// Also while other hosts of the cluster run, which then lack this one
    #[arg(long)]
    pub force: bool,
}

/// An IP address, also in brackets as in a URL.
fn address(text: &str) -> Result<IpAddr, std::net::AddrParseError> {
    text.trim().trim_matches(['[', ']']).parse::<IpAddr>().map(|address| address.to_canonical())
}

/// Arguments of `etcd`.
#[derive(Clone, Debug, Args)]
pub struct EtcdArgs {
    /// The settings, which `pgherd init` and `pgherd join` write
    #[arg(value_name = "FILE")]
    pub settings: PathBuf,
}

/// Arguments of `rules`.
#[derive(Clone, Debug, Args)]
pub struct RulesArgs {
    /// Print a flow chart in Mermaid syntax instead
    #[arg(long)]
    pub diagram: bool,
}

/// Arguments of `replay`.
#[derive(Clone, Debug, Args)]
pub struct ReplayArgs {
    /// The journal; standard input if not given
    #[arg(value_name = "FILE")]
    pub journal: Option<PathBuf>,
}

/// Run a program that must not outlive the agent; the agent starts this by itself
#[derive(Clone, Debug, Args)]
pub struct SuperviseArgs {
    /// The agent's process, which is our parent
    pub agent: i32,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub program: Vec<OsString>,
}

/// Stop PostgreSQL when the agent does not renew its lease in time; the agent starts this by itself
#[derive(Clone, Debug, Args)]
pub struct GuardArgs {
    /// The server's data directory
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// The agent's configuration
    #[arg(long, value_name = "PATH")]
    pub config: Option<PathBuf>,
    /// Delete the leader key and exit, unless it was written after this revision: agent and server are dead
    #[arg(long, value_name = "REVISION")]
    pub release: Option<u64>,
    /// Write the leader key unchanged if it has this revision, print the new one, and exit: the agent is silent
    #[arg(long, value_name = "REVISION", conflicts_with = "release")]
    pub renumber: Option<u64>,
}

/// Arguments of `dcs`.
#[derive(Clone, Debug, Args)]
pub struct DcsArgs {
    /// Address to listen on; port 0 selects a free port and logs it
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:2379")]
    pub listen: SocketAddr,
    /// Directory of the store, created if missing
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Serve TLS with this certificate, PEM, followed by its chain
    #[arg(long, value_name = "FILE", requires = "key_file")]
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key, PEM
    #[arg(long, value_name = "FILE", requires = "cert_file")]
    pub key_file: Option<PathBuf>,
    /// Require clients to log in as the user in this file, which contains one line NAME:PASSWORD
    #[arg(long, value_name = "FILE")]
    pub credentials_file: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS and password; anyone who reaches the store can take over its
    /// clusters
    #[arg(long)]
    pub insecure: bool,
}

/// Arguments of `demo`.
#[derive(Clone, Debug, Args)]
pub struct DemoArgs {
    /// Directory for the store, the members and their logs; by default /var/lib/pgherd-demo for root, else pgherd/demo
    /// below $XDG_STATE_HOME or ~/.local/state
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Remove the cluster of an earlier run first
    #[arg(long)]
    pub fresh: bool,
    /// Run a fixed list of steps, check their results, and exit; the exit code is not 0 if a step fails
    #[arg(long)]
    pub script: bool,
    /// User to run PostgreSQL as when started as root; by default postgres
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Directory of PostgreSQL's programs; by default found on PATH or in the system's versioned directories
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
}

impl Cli {
    /// Parses the command line. Prints an error and exits if it is invalid.
    pub fn read() -> Self {
        let args: Vec<OsString> = std::env::args_os().collect();
        Self::parse_usual(args.get(1..).unwrap_or_default()).unwrap_or_else(|| {
            let mut command = Self::command_called(args.first().map(Path::new).unwrap_or(Path::new("")));
            let matches = command.clone().get_matches_from(args);
            Self::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut command).exit())
        })
    }

    /// The command line's definition for a program with this path.
    fn command_called(program: &Path) -> clap::Command {
        match program.file_name().is_some_and(|name| name == "patroni") {
            true => Self::command().name("patroni").version(COMPATIBLE_VERSION).infer_long_args(true),
            false => Self::command(),
        }
    }

    /// Parses the usual command lines of agents and guards without `clap`, whose parser would occupy memory for as long
    /// as they run. `None`: another command line.
    fn parse_usual(args: &[OsString]) -> Option<Self> {
        let (config, command) = match args {
            [config] if Path::new(config).is_absolute() || Path::new(config).extension().is_some() => {
                let is_option = config.as_encoded_bytes().starts_with(b"-");
                ((!is_option).then(|| PathBuf::from(config))?.into(), None)
            }
            [guard, data_dir_option, data_dir, rest @ ..] if guard == "guard" && data_dir_option == "--data-dir" => {
                let config = match rest {
                    [] => None,
                    [option, config] if option == "--config" => Some(PathBuf::from(config)),
                    _ => return None,
                };
                let args = GuardArgs { data_dir: PathBuf::from(data_dir), config, release: None, renumber: None };
                (None, Some(Command::Guard(args)))
            }
            [supervise, agent, program @ ..] if supervise == SUBCOMMAND && !program.is_empty() => {
                let agent = agent.to_str()?.parse().ok()?;
                (None, Some(Command::Supervise(SuperviseArgs { agent, program: program.to_vec() })))
            }
            _ => return None,
        };
        Some(Self {
            config,
            validate_config: false,
            generate_sample_config: false,
            generate_config: false,
            spilo_config: false,
            dsn: None,
            ignore_listen_port: false,
            print: false,
            command,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_may_begin_with_a_hyphen() {
        let parsed = Cli::try_parse_from(["pgherd", "join", "10.0.0.1", "--token", "-4x", "--name", "b"]).unwrap();
        let Some(Command::Join(args)) = parsed.command else { panic!("{parsed:?}") };
        assert_eq!((args.token.as_deref(), args.host.name.as_deref()), (Some("-4x"), Some("b")));
    }

    #[test]
    fn the_option_for_an_arbiter_has_its_earlier_name_too() {
        for (command, argument) in [("init", "demo"), ("join", "10.0.0.1")] {
            let parse = |option: &str| Cli::try_parse_from(["pgherd", command, argument, option]).unwrap();
            let (present, earlier) = (format!("{:?}", parse("--arbiter")), format!("{:?}", parse("--witness")));
            assert!(present.contains("arbiter: true"), "{present}");
            assert_eq!(present, earlier);
        }
    }

    #[test]
    fn usual_command_lines_are_parsed_like_clap_parses_them() {
        let is_usual = |line: &str| {
            let args: Vec<OsString> = line.split_whitespace().map(OsString::from).collect();
            let usual = Cli::parse_usual(&args);
            if let Some(usual) = &usual {
                let parsed = Cli::try_parse_from(std::iter::once(OsString::from("pgherd")).chain(args)).unwrap();
                assert_eq!(format!("{usual:?}"), format!("{parsed:?}"), "{line}");
            }
            usual.is_some()
        };
        for line in ["/etc/n1.yml", "n1.yml", "/etc/patroni", "guard --data-dir /d", "guard --data-dir /d --config c"] {
            assert!(is_usual(line), "{line}");
        }
        assert!(!is_usual("container"));
        for line in ["supervise 12 /bin/pg_rewind", "supervise 12 pg_rewind -D /d --source-server=x -- y"] {
            assert!(is_usual(line), "{line}");
        }
        for line in ["", "demo", "dcs", "help", "--version", "-i.x", "n1.yml -p", "guard --data-dir /d --release 7"] {
            assert!(!is_usual(line), "{line}");
        }
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_help_of_each_subcommand_has_a_description() {
        let command = Cli::command();
        for name in ["container", "dcs", "demo", "init", "join", "rules", "replay"] {
            assert!(command.find_subcommand(name).unwrap().get_long_about().is_some(), "{name}");
        }
    }

    #[test]
    fn patroni_is_imitated_by_that_name_only() {
        let parse = |line: &str| {
            let args: Vec<&str> = line.split(' ').collect();
            let matches = Cli::command_called(Path::new(args[0])).try_get_matches_from(args);
            matches.map(|matches| Cli::from_arg_matches(&matches).unwrap()).map_err(|error| error.to_string())
        };
        assert_eq!(parse("/usr/bin/patroni --version").unwrap_err(), format!("patroni {COMPATIBLE_VERSION}\n"));
        assert_eq!(parse("/usr/bin/pgherd --version").unwrap_err(), format!("pgherd {}\n", pgherd_cluster::VERSION));
        // Command lines from systemd units and Ansible roles that install Patroni.
        for line in
            ["--validate-config --ignore-listen-port n.yml", "n.yml --validate -i", "--validate-config n.yml -i"]
        {
            let cli = parse(&format!("patroni {line}")).unwrap();
            assert!(cli.validate_config && cli.ignore_listen_port && cli.config == Some("n.yml".into()), "{line}");
        }
        assert!(parse("patroni --generate-sample-config /etc/patroni.yml").unwrap().generate_sample_config);
        assert!(parse("pgherd --validate n.yml").is_err());
    }

    #[test]
    fn a_bare_argument_is_the_configuration() {
        let cli = Cli::try_parse_from(["pgherd", "node1.yml"]).unwrap();
        assert_eq!(cli.config, Some(PathBuf::from("node1.yml")));
        assert!(cli.command.is_none());
    }

    #[test]
    fn options_that_replace_the_agent_exclude_each_other() {
        let cli = Cli::try_parse_from(["pgherd", "--validate-config", "-i", "-p", "n.yml"]).unwrap();
        assert!(cli.validate_config && cli.ignore_listen_port && cli.print && cli.config.is_some());
        assert!(Cli::try_parse_from(["pgherd", "--validate-config", "--generate-config"]).is_err());
        let cli = Cli::try_parse_from(["pgherd", "--generate-config", "--dsn", "host=h"]).unwrap();
        assert_eq!(cli.dsn.as_deref(), Some("host=h"));
    }

    #[test]
    fn the_store_requires_a_directory() {
        assert!(Cli::try_parse_from(["pgherd", "dcs"]).is_err());
        let cli = Cli::try_parse_from(["pgherd", "dcs", "--listen", "127.0.0.1:0", "--data-dir", "/d"]).unwrap();
        assert!(matches!(cli.command, Some(Command::Dcs(args)) if args.listen.port() == 0));
    }
}
