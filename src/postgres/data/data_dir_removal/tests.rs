use super::*;

struct DataDirFixture {
    root: tempfile::TempDir,
}

impl DataDirFixture {
    /// A data directory with a linked WAL directory and one tablespace, an unrelated link, and an unrelated directory
    /// beside it.
    fn new() -> Self {
        let fixture = Self { root: tempfile::tempdir().unwrap() };
        fixture.fill();
        fixture
    }

    fn fill(&self) {
        for directory in ["data/pg_tblspc", "wal", "space/PG_15", "precious"] {
            fs::create_dir_all(self.path(directory)).unwrap();
        }
        for file in ["data/PG_VERSION", "wal/segment", "space/PG_15/table", "precious/file"] {
            fs::write(self.path(file), "x").unwrap();
        }
        let root = self.root.path().to_owned();
        for (target, link) in [
            (self.path("wal"), "data/pg_wal"),
            (self.path("space"), "data/pg_tblspc/16385"),
            (self.path("precious"), "data/stray"),
            (self.path("precious"), "data/pg_tblspc/notes"),
            (root, "data/pg_tblspc/16386"),
        ] {
            symlink(target, self.path(link)).unwrap();
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn has(&self, name: &str) -> bool {
        fs::symlink_metadata(self.path(name)).is_ok()
    }

    fn is_empty(&self, name: &str) -> bool {
        fs::read_dir(self.path(name)).unwrap().next().is_none()
    }

    /// Waits until the number of copies is `wanted`, and returns them.
    fn settled(&self, wanted: usize) -> Vec<PathBuf> {
        for _ in 0..1000 {
            if failed_copies(&self.path("data")).len() == wanted {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        failed_copies(&self.path("data"))
    }
}

#[test]
fn removal_includes_wal_and_tablespaces_only() {
    let fixture = DataDirFixture::new();
    remove_data_dir(&fixture.path("data")).unwrap();
    assert!(!fixture.has("data") && fixture.is_empty("wal") && fixture.is_empty("space"));
    assert!(fixture.has("precious/file"));
    remove_data_dir(&fixture.path("data")).unwrap();
}

/// Otherwise, a restore in place is refused before it starts.
#[test]
fn only_tablespaces_may_be_outside_of_a_directory_that_is_replaced() {
    let fixture = DataDirFixture::new();
    let data_dir = fixture.path("data");
    let why = crate::staging::staged_copy::check_replaceable(&data_dir).unwrap_err().to_string();
    let wal = fixture.path("wal").display().to_string();
    assert!(why.contains(&format!("the WAL is outside of this directory, in {wal}; begin a new")), "{why}");
    fs::remove_file(fixture.path("data/pg_wal")).unwrap();
    let why = check_movable(&data_dir).unwrap_err();
    assert!(why.contains("contain each other"), "{why}");
    fs::remove_file(fixture.path("data/pg_tblspc/16386")).unwrap();
    assert_eq!(check_movable(&data_dir), Ok(()));
    assert_eq!(tablespaces(&data_dir), [fixture.path("space").display().to_string()]);
    fs::create_dir(fixture.path("space/inner")).unwrap();
    symlink(fixture.path("space/inner"), fixture.path("data/pg_tblspc/16387")).unwrap();
    assert!(check_movable(&data_dir).unwrap_err().contains("contain each other"));
}

#[test]
fn a_linked_data_directory_keeps_its_link() {
    for is_kept in [false, true] {
        let fixture = DataDirFixture::new();
        let link = fixture.path("link");
        symlink("data", &link).unwrap();
        if is_kept {
            // The second time, only the empty target of the link is left. It must not become another copy.
            (0..2).for_each(|_| set_aside(&link, RetentionLimits::default()).unwrap());
        } else {
            remove_data_dir(&link).unwrap();
        }
        assert!(is_link(&link) && fixture.is_empty("link") && fixture.is_empty("data") && fixture.is_empty("wal"));
        let kept = failed_copies(&link);
        assert_eq!(kept.len(), usize::from(is_kept));
        assert!(kept.iter().all(|copy| copy.join("pg_wal/segment").exists() && copy.starts_with(fixture.root.path())));
        // As if the agent had been killed right after the rename.
        fs::remove_dir(fixture.path("data")).unwrap();
        make_ready(&link).unwrap();
        assert!(fixture.is_empty("link"));
    }
}

#[test]
fn each_copy_is_complete_and_kept() {
    let fixture = DataDirFixture::new();
    let data = fixture.path("data");
    for number in 1..=3 {
        set_aside(&data, RetentionLimits::default()).unwrap();
        assert!(!fixture.has("data") && fixture.is_empty("wal") && fixture.is_empty("space"));
        assert_eq!(linked_wal(&data), Some(fixture.path("wal")), "what comes next goes behind the same link");
        let kept = failed_copies(&data);
        assert_eq!(kept.len(), number);
        for copy in &kept {
            assert!(copy.join("pg_wal/segment").is_file() && copy.join("pg_tblspc/16385/PG_15/table").is_file());
            assert!(copy.join("stray/file").is_file());
        }
        let directories = newest_copy(&data);
        assert_eq!(directories[0], kept[number - 1].display().to_string());
        assert!(directories.len() == 3 && directories.iter().all(|directory| directory.contains(".failed-")));
        set_aside(&data, RetentionLimits::default()).unwrap();
        assert_eq!(failed_copies(&data).len(), number, "there was nothing to be set aside");
        fixture.fill();
    }
    assert!(fixture.has("precious/file"));
}

#[test]
fn the_oldest_copies_are_deleted() {
    let fixture = DataDirFixture::new();
    let data = fixture.path("data");
    fs::create_dir_all(fixture.path("data.failed/global")).unwrap();
    fs::create_dir_all(fixture.path("data.failed-to-be-looked-at")).unwrap();
    set_aside(&data, RetentionLimits { copies: 2, ..RetentionLimits::default() }).unwrap();
    let first = failed_copies(&data).pop().unwrap();
    assert!(fixture.has("data.failed"));
    for keep in [
        RetentionLimits { copies: 2, ..RetentionLimits::default() },
        RetentionLimits { bytes: 1, ..RetentionLimits::default() },
    ] {
        fixture.fill();
        set_aside(&data, keep).unwrap();
        let newest = failed_copies(&data).pop().unwrap();
        let left = fixture.settled(if keep.bytes == 1 { 1 } else { 2 });
        assert_eq!(left.last(), Some(&newest));
        assert!(newest.join("pg_wal/segment").is_file() && fixture.is_empty("wal"));
        assert!(!fixture.has("data.failed") && first.exists() == (keep.bytes != 1), "{left:?}");
    }
    assert!(fixture.has("data.failed-to-be-looked-at"));
    fixture.fill();
    set_aside(&data, RetentionLimits { copies: 0, ..RetentionLimits::default() }).unwrap();
    assert!(!fixture.has("data") && failed_copies(&data).len() == 1, "nothing is kept where nothing is to be");
}

/// As if the agent had been killed after each of the renames.
#[test]
fn an_interrupted_copy_is_completed() {
    let suffix = ".failed-20260314T150926Z";
    for is_wal_renamed in [false, true] {
        let fixture = DataDirFixture::new();
        let copy = fixture.path(&format!("data{suffix}"));
        fs::rename(fixture.path("data"), &copy).unwrap();
        if is_wal_renamed {
            fs::rename(fixture.path("wal"), fixture.path(&format!("wal{suffix}"))).unwrap();
        }
        finish_copies(&fixture.path("data"));
        assert!(fixture.is_empty("wal") && fixture.is_empty("space"));
        assert!(copy.join("pg_wal/segment").is_file() && copy.join("pg_tblspc/16385/PG_15/table").is_file());
        assert_eq!(fs::read_link(copy.join("pg_wal")).unwrap(), fixture.path(&format!("wal{suffix}")));
    }
}

#[test]
fn data_that_cannot_be_renamed_stay_unless_optional() {
    let keep = RetentionLimits::default();
    // Not even root can rename this directory.
    let why = rename_obstacle(Path::new("/proc")).unwrap();
    assert!(why.contains("mount point"), "{why}");
    let error = set_aside(Path::new("/proc"), keep).unwrap_err().to_string();
    assert!(error.contains("keep_failed_copies") && error.contains("mount point"), "{error}");
    assert!(keep.if_possible().is_optional && !keep.is_optional);
}
