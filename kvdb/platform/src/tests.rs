//! The same tests run on every system.

use std::fs::{File, TryLockError};
use std::io::{ErrorKind, Write as _};

use crate::errors::Cause;
use crate::fs::{self, Existing, FileExt as _};
use crate::{clock, paths, process, terminal};

#[test]
fn private_file_is_written_replaced_and_synced() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("Zoë").join("private");
    fs::create_private_dir(&directory).unwrap();
    fs::create_private_dir(&directory).unwrap();
    let draft = directory.join("draft");
    let open = |existing| fs::open_private(&draft, existing);
    open(Existing::Refuse).unwrap().write_all(b"first").unwrap();
    assert_eq!(
        open(Existing::Refuse).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    open(Existing::Keep).unwrap().write_all_at(b"u", 1).unwrap();
    assert_eq!(std::fs::read(&draft).unwrap(), b"furst");
    open(Existing::Truncate).unwrap().write_all(b"new").unwrap();

    let path = directory.join("file");
    std::fs::write(&path, "old").unwrap();
    fs::rename(&draft, &path).unwrap();
    fs::sync_directory(&directory).unwrap();
    assert!(!fs::is_public(&path));
    let file = fs::open_to_sync(&path).unwrap();
    file.sync_all().unwrap();
    let mut end = [0; 2];
    file.read_exact_at(&mut end, 1).unwrap();
    assert_eq!(&end, b"ew");
    assert_eq!(
        file.read_exact_at(&mut end, 2).unwrap_err().kind(),
        ErrorKind::UnexpectedEof
    );
}

#[test]
fn replacement_of_a_private_file_stays_private() {
    let root = tempfile::tempdir().unwrap();
    let old = root.path().join("old");
    fs::open_private(&old, Existing::Refuse).unwrap();
    let new = root.path().join("new");
    fs::copy_permissions(&old, &File::create(&new).unwrap(), &new).unwrap();
    assert!(!fs::is_public(&new));
}

#[test]
fn locked_file_is_readable_and_shows_its_lock() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("running");
    let mut held = fs::open_private(&path, Existing::Refuse).unwrap();
    held.write_all(b"url").unwrap();
    fs::lock_readable(&held).unwrap();
    let probe = File::open(&path).unwrap();
    assert_eq!(std::io::read_to_string(&probe).unwrap(), "url");
    assert!(matches!(
        probe.try_lock_shared(),
        Err(TryLockError::WouldBlock)
    ));
    drop(held);
    probe.try_lock_shared().unwrap();
}

#[test]
fn link_has_the_contents_and_never_replaces_a_file() {
    let root = tempfile::tempdir().unwrap();
    let original = root.path().join("original");
    std::fs::write(&original, "table").unwrap();
    let link = root.path().join("link");
    fs::link_for_reading(&original, &link).unwrap();
    fs::link_for_reading(&original, &link).unwrap_err();
    assert_eq!(std::fs::read(&link).unwrap(), b"table");
}

#[test]
fn file_system_is_measured_and_identified() {
    let root = tempfile::tempdir().unwrap();
    let space = fs::space(root.path()).unwrap();
    assert!(0 < space.free && space.free <= space.total, "{space:?}");
    assert!(fs::is_same_device(root.path(), root.path()));
    assert!(!fs::is_same_device(
        root.path(),
        &root.path().join("absent")
    ));
}

#[test]
fn boot_and_host_are_identified() {
    let id = clock::boot_id().unwrap();
    assert_eq!(id.split_whitespace().count(), 1);
    assert_eq!(clock::boot_id(), Some(id));
    let earlier = clock::since_boot();
    assert!(!earlier.is_zero() && earlier <= clock::since_boot());
    assert_ne!(process::host_name(), "");
}

#[test]
fn errors_are_recognized_in_text() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = std::net::TcpListener::bind(listener.local_addr().unwrap()).unwrap_err();
    assert!(crate::errors::is_port_taken(&taken));
    let message = format!("cannot listen: {taken}");
    assert!(Cause::Transient.is_in(&message));
    assert!(!Cause::DiskFull.is_in(&message));
    assert!(Cause::DiskFull.is_in("IO error: No space left on device: WriteFile failed"));
}

#[test]
fn names_that_leave_a_directory_on_windows_are_refused() {
    for name in [
        r"a\b",
        "C:a",
        "a:stream",
        "CON",
        "nul.x-1.ndjson",
        "Com1 .a",
        "a.",
        "a ",
    ] {
        assert!(!paths::is_windows_file_name(name), "{name}");
    }
    for name in ["000012.sst", "con-1.ndjson", "com10", "+nul.x", "Zoë"] {
        assert!(paths::is_windows_file_name(name), "{name}");
    }
    assert!(!paths::is_file_name("..") && !paths::is_file_name("a/b"));
}

#[test]
fn absolute_paths_of_both_systems_are_recognized() {
    for path in ["/a", r"C:\a", "d:/a", r"\\server\share"] {
        assert!(paths::is_absolute_anywhere(path), "{path}");
    }
    for path in ["", "a", "C:a", r"\a", "./C:/a"] {
        assert!(!paths::is_absolute_anywhere(path), "{path}");
    }
}

#[test]
fn words_are_inert_in_both_shells_of_windows() {
    let quote = terminal::quote_for_windows;
    assert_eq!(quote(r"C:\data\a-1", true), r"C:\data\a-1");
    assert_eq!(quote("/it's a&b", true), r#""/it's a&b""#);
    assert_eq!(
        quote("$a\"%", true),
        r#""$([char]36)a$([char]34)$([char]37)""#
    );
    assert_eq!(quote("a\n", false), r#""a$([char]10)""#);
}
