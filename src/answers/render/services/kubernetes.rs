//! Kubernetes: the manifests of a cluster, with the default values of the Helm chart.

/// The manifests that `make generated` makes from the chart.
const MANIFESTS: &str = include_str!("../../../../deploy/kubernetes/cluster.yml");

/// The comment at the beginning.
const ABOUT: &str = "\
# A PostgreSQL cluster with three members, written by `pgherdctl generate kubernetes`. The pods start as soon as there
# is a secret `pgherd` with the keys `superuser`, `replication`, `rewind` and `restapi`. Each is a password of your
# choice.
";

/// Returns the manifests with this container image.
pub fn configuration(image: &str) -> String {
    let default = format!("image: pgherd:{}", pgherd_cluster::VERSION);
    let manifests: Vec<&str> = MANIFESTS.lines().skip_while(|line| line.starts_with('#')).collect();
    ABOUT.to_owned() + &manifests.join("\n").replace(&default, &format!("image: {image}"))
}
