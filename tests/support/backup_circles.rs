//! The list of backup circles: each pair of an engine and a repository that the tests use from the first backup to the
//! restore. It makes the tests (`tests/servers/e2e/circles.rs`) and the table in the guide
//! (`tests/programs/generated.rs`).

/// The program that makes and restores the backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    PgBackRest,
    /// barman-cloud with the commands in the guide.
    BarmanCloud,
    /// A script that calls `pg_basebackup` and `pg_verifybackup`.
    Script,
}

/// The place where backups are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repository {
    Directory,
    /// SeaweedFS, with TLS for pgBackRest.
    S3,
    /// The SFTP server of OpenSSH.
    Sftp,
}

/// Calls the macro `$each` with the name, the engine and the repository of each circle.
macro_rules! backup_circles {
    ($each:ident) => {
        $each! {
            pgbackrest_with_a_directory: PgBackRest, Directory;
            pgbackrest_with_s3: PgBackRest, S3;
            pgbackrest_with_sftp: PgBackRest, Sftp;
            barman_cloud_with_s3: BarmanCloud, S3;
            a_script_with_a_directory: Script, Directory;
        }
    };
}
pub(crate) use backup_circles;

impl Engine {
    /// The command of `pgherdctl backup` that finds damage in the repository. barman-cloud has no program for that.
    pub fn check(self) -> &'static str {
        match self {
            Self::PgBackRest | Self::Script => "verify",
            Self::BarmanCloud => "drill",
        }
    }

    /// The name in the table.
    pub fn title(self) -> &'static str {
        match self {
            Self::PgBackRest => "pgBackRest",
            Self::BarmanCloud => "barman-cloud",
            Self::Script => "a script with `pg_basebackup`",
        }
    }
}

impl Repository {
    /// The name in the table.
    pub fn title(self) -> &'static str {
        match self {
            Self::Directory => "directory",
            Self::S3 => "S3 (SeaweedFS)",
            Self::Sftp => "SFTP (OpenSSH)",
        }
    }
}
