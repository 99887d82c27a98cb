# Print an optspec for argparse to handle cmd's options that are independent of any subcommand.
function __fish_pgherd_global_optspecs
    string join \n validate-config generate-sample-config generate-config spilo-config dsn= i/ignore-listen-port p/print h/help V/version
end

function __fish_pgherd_needs_command
    # Figure out if the current invocation already has a command.
    set -l cmd (commandline -opc)
    set -e cmd[1]
    argparse -s (__fish_pgherd_global_optspecs) -- $cmd 2>/dev/null
    or return
    if set -q argv[1]
        # Also print the command, so this can be used to figure out what it is.
        echo $argv[1]
        return 1
    end
    return 0
end

function __fish_pgherd_using_subcommand
    set -l cmd (__fish_pgherd_needs_command)
    test -z "$cmd"
    and return 1
    contains -- $cmd[1] $argv
end

complete -c pgherd -n "__fish_pgherd_needs_command" -l dsn -d 'Connection string of a superuser for --generate-config; by default the PG* variables are used' -r
complete -c pgherd -n "__fish_pgherd_needs_command" -l validate-config -d 'Check the configuration and exit: 0 if it can be used, 1 with a line per problem if not'
complete -c pgherd -n "__fish_pgherd_needs_command" -l generate-sample-config -d 'Write a sample configuration for this host and exit'
complete -c pgherd -n "__fish_pgherd_needs_command" -l generate-config -d 'Write a configuration made from a running PostgreSQL server and exit'
complete -c pgherd -n "__fish_pgherd_needs_command" -l spilo-config -d 'Print the configuration that `pgherd container` makes from the environment variables, without secrets, and exit'
complete -c pgherd -n "__fish_pgherd_needs_command" -s i -l ignore-listen-port -d 'With --validate-config, ports to listen on may be in use'
complete -c pgherd -n "__fish_pgherd_needs_command" -s p -l print -d 'With --validate-config, print the configuration with the variables merged in'
complete -c pgherd -n "__fish_pgherd_needs_command" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_needs_command" -s V -l version -d 'Print version'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "container" -d 'Run the agent in a container that is configured by Spilo\'s environment variables'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "dcs" -d 'Serve the embedded store: one process that speaks etcd\'s v3 API'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "demo" -d 'Start the embedded store and a three-member cluster on this machine'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "init" -d 'Create a cluster on this host: PostgreSQL, etcd, certificates and passwords'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "join" -d 'Add this host to a cluster that `pgherd init` has created'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "reset" -d 'Take from this host what `init` or `join` has set up, to start over'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "up" -d 'Keep this machine a member of a fleet: create, join or recover its cluster'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "etcd" -d 'Run the etcd server of this host, and keep the number of servers of the cluster right'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "rules" -d 'Print the rules by which the agent decides, in their order'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "replay" -d 'Replay the decisions of a journal, and show where this version decides differently'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "guard" -d 'Stop PostgreSQL when the agent does not renew its lease in time; the agent starts this by itself'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "supervise" -d 'Run a program that must not outlive the agent; the agent starts this by itself'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "chart-hook" -d 'Put the values of a Helm release in force; the chart starts this by itself'
complete -c pgherd -n "__fish_pgherd_needs_command" -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c pgherd -n "__fish_pgherd_using_subcommand container" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -l listen -d 'Address to listen on; port 0 selects a free port and logs it' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -l data-dir -d 'Directory of the store, created if missing' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -l cert-file -d 'Serve TLS with this certificate, PEM, followed by its chain' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -l key-file -d 'The certificate\'s private key, PEM' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -l credentials-file -d 'Require clients to log in as the user in this file, which contains one line NAME:PASSWORD' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -l insecure -d 'Allow addresses other than loopback without TLS and password; anyone who reaches the store can take over its clusters'
complete -c pgherd -n "__fish_pgherd_using_subcommand dcs" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand demo" -l dir -d 'Directory for the store, the members and their logs; by default /var/lib/pgherd-demo for root, else pgherd/demo below $XDG_STATE_HOME or ~/.local/state' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand demo" -l user -d 'User to run PostgreSQL as when started as root; by default postgres' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand demo" -l bin-dir -d 'Directory of PostgreSQL\'s programs; by default found on PATH or in the system\'s versioned directories' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand demo" -l fresh -d 'Remove the cluster of an earlier run first'
complete -c pgherd -n "__fish_pgherd_using_subcommand demo" -l script -d 'Run a fixed list of steps, check their results, and exit; the exit code is not 0 if a step fails'
complete -c pgherd -n "__fish_pgherd_using_subcommand demo" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l pg-version -d 'Major version of PostgreSQL; by default the one on PATH, or the newest' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l locale -d 'Locale of the databases; C.UTF-8 by default, which sorts in the same way on every host' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l dcs -d 'Use this DCS instead of etcd servers on the members\' hosts: a URL such as etcd3://10.0.0.5:2379, or a YAML file with its section' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l backup -d 'Make backups with pgBackRest in this directory, which all hosts must share, or in a bucket: `s3://BUCKET/PATH`, with the variables `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, and `AWS_REGION` or `AWS_ENDPOINT_URL`' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l citus -d 'Create a Citus cluster with this host as its coordinator, and this database; repeat it for several' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l standby-of -d 'Create the second site of the cluster that has a member there; `pgherdctl invite --site` prints the line' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l token -d 'With --standby-of: the token of the invitation; other users can see an argument, so prefer the variable' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l token-file -d 'A file with that token' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l address -d 'Address of this host that the others reach; by default that of the way to other hosts. A host that is set up moves to it' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l name -d 'Name of the member; by default the host name without its domain' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l site -d 'Where this member runs, such as a data centre. A failover prefers the site of the last leader' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l port -d 'Port of PostgreSQL; 5432 by default' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l api-port -d 'Port of the REST API; 8008 by default' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l etcd-port -d 'Port of etcd for clients; 2379 by default. Its servers use the next one for each other' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l data-dir -d 'PostgreSQL\'s data directory; by default /var/lib/postgresql/VERSION/CLUSTER. `init` takes over a server that has its data there' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l dir -d 'Write all files below this directory, set up no services, and run the member until Ctrl-C. Ports that are taken are replaced by free ones' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l restore -d 'Bring the cluster back from its backups there, after the loss of all its hosts'
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l accept-loss -d 'With --restore: if a file of the WAL archive is missing, give up all that follows it'
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l arbiter -d 'Only start etcd on this host, for a cluster that runs here with another DCS and shall move to servers of its own'
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -s y -l yes -d 'Restart an existing server without a question'
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -l dry-run -d 'Check everything and print what would be written'
complete -c pgherd -n "__fish_pgherd_using_subcommand init" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l token -d 'The token of the invitation; other users can see an argument, so prefer the variable. Without one, a terminal asks for it' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l token-file -d 'A file with the token' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l group -d 'In a Citus cluster, the group of this member: 0 is the coordinator, and a new number creates a worker' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l address -d 'Address of this host that the others reach; by default that of the way to other hosts. A host that is set up moves to it' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l name -d 'Name of the member; by default the host name without its domain' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l site -d 'Where this member runs, such as a data centre. A failover prefers the site of the last leader' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l port -d 'Port of PostgreSQL; 5432 by default' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l api-port -d 'Port of the REST API; 8008 by default' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l etcd-port -d 'Port of etcd for clients; 2379 by default. Its servers use the next one for each other' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l data-dir -d 'PostgreSQL\'s data directory; by default /var/lib/postgresql/VERSION/CLUSTER. `init` takes over a server that has its data there' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l dir -d 'Write all files below this directory, set up no services, and run the member until Ctrl-C. Ports that are taken are replaced by free ones' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l restore -d 'Bring that group back from its backups, after the loss of all its hosts'
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l arbiter -d 'Run only etcd on this host, and no PostgreSQL: the third host for two with data, or after `init --arbiter`'
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -l dry-run -d 'Check everything and print what would be written'
complete -c pgherd -n "__fish_pgherd_using_subcommand join" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand reset" -l dir -d 'The directory that `init` or `join` has got with --dir' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand reset" -l dry-run -d 'Only list the files'
complete -c pgherd -n "__fish_pgherd_using_subcommand reset" -s y -l yes -d 'Do not ask'
complete -c pgherd -n "__fish_pgherd_using_subcommand reset" -l force -d 'Also while other hosts of the cluster run, which then lack this one'
complete -c pgherd -n "__fish_pgherd_using_subcommand reset" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand up" -l address -d 'Address of this host that the others reach; by default that of the way to other hosts' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand up" -l port -d 'Port of PostgreSQL; 5432 by default' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand up" -l api-port -d 'Port of the REST API; 8008 by default' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand up" -l etcd-port -d 'Port of etcd for clients; 2379 by default. Its servers use the next one for each other' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand up" -l dir -d 'Write all files below this directory, and run the member as a child of this command instead of a service' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand up" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand etcd" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand rules" -l diagram -d 'Print a flow chart in Mermaid syntax instead'
complete -c pgherd -n "__fish_pgherd_using_subcommand rules" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand replay" -s h -l help -d 'Print help (see more with \'--help\')'
complete -c pgherd -n "__fish_pgherd_using_subcommand guard" -l data-dir -d 'The server\'s data directory' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand guard" -l config -d 'The agent\'s configuration' -r -F
complete -c pgherd -n "__fish_pgherd_using_subcommand guard" -l release -d 'Delete the leader key and exit, unless it was written after this revision: agent and server are dead' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand guard" -l renumber -d 'Write the leader key unchanged if it has this revision, print the new one, and exit: the agent is silent' -r
complete -c pgherd -n "__fish_pgherd_using_subcommand guard" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_using_subcommand supervise" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and not __fish_seen_subcommand_from before after restart help" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and not __fish_seen_subcommand_from before after restart help" -f -a "before" -d 'Check the values, and save the objects before Helm changes them'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and not __fish_seen_subcommand_from before after restart help" -f -a "after" -d 'Bring the members to the new objects, or back to the saved ones'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and not __fish_seen_subcommand_from before after restart help" -f -a "restart" -d 'Restart a member, in a new pod if its pod is outdated'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and not __fish_seen_subcommand_from before after restart help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from before" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from after" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from restart" -s h -l help -d 'Print help'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from help" -f -a "before" -d 'Check the values, and save the objects before Helm changes them'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from help" -f -a "after" -d 'Bring the members to the new objects, or back to the saved ones'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from help" -f -a "restart" -d 'Restart a member, in a new pod if its pod is outdated'
complete -c pgherd -n "__fish_pgherd_using_subcommand chart-hook; and __fish_seen_subcommand_from help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "container" -d 'Run the agent in a container that is configured by Spilo\'s environment variables'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "dcs" -d 'Serve the embedded store: one process that speaks etcd\'s v3 API'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "demo" -d 'Start the embedded store and a three-member cluster on this machine'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "init" -d 'Create a cluster on this host: PostgreSQL, etcd, certificates and passwords'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "join" -d 'Add this host to a cluster that `pgherd init` has created'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "reset" -d 'Take from this host what `init` or `join` has set up, to start over'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "up" -d 'Keep this machine a member of a fleet: create, join or recover its cluster'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "etcd" -d 'Run the etcd server of this host, and keep the number of servers of the cluster right'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "rules" -d 'Print the rules by which the agent decides, in their order'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "replay" -d 'Replay the decisions of a journal, and show where this version decides differently'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "guard" -d 'Stop PostgreSQL when the agent does not renew its lease in time; the agent starts this by itself'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "supervise" -d 'Run a program that must not outlive the agent; the agent starts this by itself'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "chart-hook" -d 'Put the values of a Helm release in force; the chart starts this by itself'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and not __fish_seen_subcommand_from container dcs demo init join reset up etcd rules replay guard supervise chart-hook help" -f -a "help" -d 'Print this message or the help of the given subcommand(s)'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and __fish_seen_subcommand_from chart-hook" -f -a "before" -d 'Check the values, and save the objects before Helm changes them'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and __fish_seen_subcommand_from chart-hook" -f -a "after" -d 'Bring the members to the new objects, or back to the saved ones'
complete -c pgherd -n "__fish_pgherd_using_subcommand help; and __fish_seen_subcommand_from chart-hook" -f -a "restart" -d 'Restart a member, in a new pod if its pod is outdated'
