//! How the Linux distribution of this host installs what is missing.

/// Where a host describes its distribution, in the order of priority.
const OS_RELEASE: [&str; 2] = ["/etc/os-release", "/usr/lib/os-release"];

/// What pgherd needs on a host.
#[derive(Clone, Copy, Debug)]
pub enum Software {
    /// PostgreSQL's server of this major version, such as 17; `None`: of any.
    Postgres(Option<u32>),
    /// The server of etcd.
    Etcd,
    /// The backup engine pgBackRest.
    Pgbackrest,
    /// The locales of the C library.
    Locales,
}

/// Distributions with the same package manager and names of packages.
#[derive(Clone, Copy, Debug)]
enum Family {
    Debian,
    RedHat,
    Suse,
}

impl Family {
    fn of(os_release: &str) -> Option<Self> {
        let values = os_release.lines().filter_map(|line| line.strip_prefix("ID=").or(line.strip_prefix("ID_LIKE=")));
        values.flat_map(|value| value.split([' ', '"', '\'', '\r'])).find_map(|id| match id {
            "debian" | "ubuntu" => Some(Self::Debian),
            "rhel" | "centos" | "fedora" => Some(Self::RedHat),
            "suse" | "opensuse" | "sles" => Some(Self::Suse),
            _ => None,
        })
    }
}

impl Software {
    /// How to install it on this host, as the end of a sentence.
    pub fn advice(self) -> String {
        let os_release = OS_RELEASE.iter().find_map(|path| std::fs::read_to_string(path).ok());
        self.advice_for(os_release.as_deref().and_then(Family::of))
    }

    fn advice_for(self, family: Option<Family>) -> String {
        let Some(family) = family else { return "install it with this system's package manager".to_owned() };
        let command = match (self, family) {
            (Self::Postgres(None), Family::Debian) => "apt install postgresql".to_owned(),
            (Self::Postgres(Some(major)), Family::Debian) => format!("apt install postgresql-{major}"),
            (Self::Postgres(None), Family::RedHat) => "dnf install postgresql-server postgresql-contrib".to_owned(),
            (Self::Postgres(Some(major)), Family::RedHat) => {
                let packages = format!("postgresql{major}-server postgresql{major}-contrib");
                return format!("with the repository of PostgreSQL (PGDG), run: dnf install {packages}");
            }
            (Self::Postgres(major), Family::Suse) => {
                let major = major.map(|major| major.to_string()).unwrap_or_default();
                format!("zypper install postgresql{major}-server postgresql{major}-contrib")
            }
            (Self::Etcd, Family::Debian) => "apt install etcd-server".to_owned(),
            (Self::Etcd, Family::RedHat) => {
                return "with the repository `extras` of PostgreSQL (PGDG), run: dnf install etcd".to_owned();
            }
            (Self::Etcd, Family::Suse) => "zypper install etcd".to_owned(),
            (Self::Pgbackrest, Family::Debian) => "apt install pgbackrest".to_owned(),
            (Self::Pgbackrest, Family::RedHat) => "dnf install pgbackrest".to_owned(),
            (Self::Pgbackrest, Family::Suse) => "zypper install pgbackrest".to_owned(),
            (Self::Locales, Family::Debian) => "dpkg-reconfigure locales".to_owned(),
            (Self::Locales, Family::RedHat) => "dnf install glibc-all-langpacks".to_owned(),
            (Self::Locales, Family::Suse) => "zypper install glibc-locale".to_owned(),
        };
        format!("run: {command}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_is_that_of_the_distribution_or_its_relatives() {
        for (os_release, end) in [
            ("NAME=\"Debian GNU/Linux\"\nID=debian\n", "run: apt install postgresql-17"),
            ("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n", "run: apt install postgresql-17"),
            ("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n", "dnf install postgresql17-server postgresql17-contrib"),
            ("ID='ol'\r\nID_LIKE='fedora'\r\n", "dnf install postgresql17-server postgresql17-contrib"),
            (
                "ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"",
                "zypper install postgresql17-server postgresql17-contrib",
            ),
            ("ID=\"sles\"", "zypper install postgresql17-server postgresql17-contrib"),
            ("ID=alpine\nVARIANT_ID=debian\n#ID=rhel", "package manager"),
            ("", "package manager"),
        ] {
            let advice = Software::Postgres(Some(17)).advice_for(Family::of(os_release));
            assert!(advice.ends_with(end), "{os_release}: {advice}");
        }
    }
}
