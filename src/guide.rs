//! The guide, for operators and for developers of pgherd. `cargo doc --no-deps --open` shows it in a browser.

macro_rules! pages {
    ($($page:ident)*) => {$(
        // `build.rs` copies the pages of `src/guide`, with links for rustdoc.
        #[doc = include_str!(concat!(env!("OUT_DIR"), "/", stringify!($page), ".md"))]
        pub mod $page {}
    )*};
}

pages! {
    demo
    installation
    containers
    migration
    commands
    settings
    maintenance
    long_operations
    operation
    fast_failover
    answers
    rest_api
    load_balancers
    backups
    restore
    security
    secrets
    compatibility
    figures
    connections
    dcs_consul
    dcs_etcd3
    dcs_etcd2
    dcs_zookeeper
    dcs_kubernetes
    architecture
    rules
    changing
    testing
    glossary
}
