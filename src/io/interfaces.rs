//! The addresses of this host.

use std::net::IpAddr;

/// Whether an interface has this address, or the interfaces are not known. A bind would not tell: with
/// `ip_nonlocal_bind`, which is usual beside a virtual IP address, it succeeds at any address.
pub fn is_own(address: IpAddr) -> bool {
    let Ok(interfaces) = nix::ifaddrs::getifaddrs() else { return true };
    let mut own = interfaces.filter_map(|interface| interface.address);
    address.is_loopback()
        || own.any(|own| {
            own.as_sockaddr_in().is_some_and(|own| address == own.ip())
                || own.as_sockaddr_in6().is_some_and(|own| address == own.ip())
        })
}

/// The addresses of this host's interfaces that others may reach.
pub fn addresses() -> Vec<IpAddr> {
    let addresses = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
    });
    let is_local = |address: &IpAddr| match address {
        IpAddr::V4(address) => address.is_loopback() || address.is_link_local(),
        IpAddr::V6(address) => address.is_loopback() || address.is_unicast_link_local(),
    };
    addresses.filter(|address| !is_local(address)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_interfaces_are_this_hosts() {
        for (address, expected) in
            [("127.0.0.1", true), ("127.0.0.9", true), ("203.0.113.77", false), ("2001:db8::7", false)]
        {
            assert_eq!(is_own(address.parse().unwrap()), expected, "{address}");
        }
    }
}
