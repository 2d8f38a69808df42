//! Symbolic links that another user may have placed. weir may run as root, so such a link could
//! lead it to a file or socket that the other user cannot reach.

use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use rustix::fs::{
    CWD, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, fstatvfs, openat, openat2,
    readlinkat,
};
use rustix::io::Errno;
use rustix::process::geteuid;

/// Maximum number of links on the way to a file, as in Linux.
const LINKS_MAX: usize = 40;

/// Returns a descriptor (`O_PATH`) of the file or directory to which `path` leads; an empty path
/// leads to the working directory.
///
/// Every directory on the way is checked. Where other users can write, their links are followed
/// only to their own files, such as that of a deployment to its current version. A link of root or
/// of this user is followed there if it leads to a directory on the way, such as `/var/log/weir`.
///
/// # Errors
/// If the file does not exist. `LOOP` if the path leads through another link that other users may
/// have placed, or through too many links.
pub fn locate(path: &Path) -> Result<OwnedFd, Errno> {
    locate_from_here(path, true)
}

/// Does the same for a directory on the way to a file.
///
/// # Errors
/// As for [`locate`].
pub fn locate_directory(path: &Path) -> Result<OwnedFd, Errno> {
    locate_from_here(path, false)
}

fn locate_from_here(path: &Path, is_last: bool) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    // Most paths have no links, and one system call is enough.
    if let Ok(found) = openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
        return Ok(found);
    }
    // After a switch to another user, the working directory may be out of reach.
    let start = if path.is_absolute() { "/" } else { "." };
    let here = openat(CWD, start, flags, Mode::empty())?;
    let mut way = Way {
        links_left: LINKS_MAX,
        is_foreign: false,
    };
    locate_from(here, path, is_last, &mut way)
}

/// Information about the directories on the path to a file.
struct Way {
    links_left: usize,
    /// True once the path has passed through a directory of another user, who could redirect it to
    /// a link owned by root, such as those in `/proc`.
    is_foreign: bool,
}

/// Follows a path from `folder`. `is_last` is false if more names follow after the path.
fn locate_from(
    mut folder: OwnedFd,
    path: &Path,
    is_last: bool,
    way: &mut Way,
) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let mut names = path.iter().peekable();
    while let Some(name) = names.next() {
        way.is_foreign |= !is_own(fstat(&folder)?.st_uid) && can_others_write(&folder)?;
        let found = openat(&folder, name, flags | OFlags::NOFOLLOW, Mode::empty())?;
        let status = fstat(&found)?;
        if FileType::from_raw_mode(status.st_mode) != FileType::Symlink {
            folder = found;
            continue;
        }
        way.links_left = way.links_left.checked_sub(1).ok_or(Errno::LOOP)?;
        let is_shared = can_others_write(&folder)?;
        let is_last = is_last && names.peek().is_none();
        let is_own_directory = is_own(status.st_uid) && !is_last;
        folder = if way.is_foreign || is_shared && !is_own_directory {
            // The owner of the target decides, because the link may have been replaced meanwhile.
            let target = openat(&folder, name, flags, Mode::empty())?;
            if is_own(status.st_uid) || fstat(&target)?.st_uid != status.st_uid {
                return Err(Errno::LOOP);
            }
            target
        } else {
            let target = readlinkat(&found, "", Vec::new())?;
            let path = Path::new(OsStr::from_bytes(target.to_bytes()));
            locate_from(folder, path, is_last, way)?
        };
    }
    Ok(folder)
}

/// Reports whether users other than root and the user of this process can create files in a
/// directory. Kubernetes volumes have mode 0777, but are mounted read-only.
///
/// # Errors
/// If the file system does not tell.
pub fn can_others_write(folder: impl AsFd) -> Result<bool, Errno> {
    let found = fstat(&folder)?;
    let is_shared = !is_own(found.st_uid) || found.st_mode & 0o022 != 0;
    Ok(is_shared && !fstatvfs(folder)?.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// Reports whether a file of the user `owner` belongs to root or to the user of this process.
#[must_use]
pub fn is_own(owner: u32) -> bool {
    owner == 0 || owner == geteuid().as_raw()
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, chown, lchown, symlink};

    use super::*;

    #[test]
    fn links_are_followed_only_where_others_cannot_place_them() {
        let folder = tempfile::tempdir().unwrap();
        let shared = folder.path().join("shared");
        fs::create_dir(&shared).unwrap();
        let (file, first, last) = (
            folder.path().join("file"),
            folder.path().join("first"),
            shared.join("last"),
        );
        fs::write(&file, "").unwrap();
        symlink("shared/last", &first).unwrap();
        symlink("../file", &last).unwrap();
        let found = |path: &Path| locate(path).map(|it| fstat(it).unwrap().st_ino);
        let wanted = found(&file);
        assert!(wanted.is_ok());
        assert_eq!((found(&first), found(&last)), (wanted, wanted));
        fs::set_permissions(&shared, Permissions::from_mode(0o1777)).unwrap();
        assert_eq!(found(&first), Err(Errno::LOOP));
        assert_eq!(found(&last), Err(Errno::LOOP));
        assert_eq!(found(&shared.join("missing")), Err(Errno::NOENT));
        symlink("itself", folder.path().join("itself")).unwrap();
        assert_eq!(found(&folder.path().join("itself")), Err(Errno::LOOP));
        // A link of this user may lead to a directory on the way.
        let outer = folder.path().join("outer");
        symlink("..", shared.join("up")).unwrap();
        symlink(folder.path(), &outer).unwrap();
        assert_eq!(found(&outer.join("file")), wanted);
        assert_eq!(found(&shared.join("up/file")), wanted);
        assert_eq!(found(&outer.join("shared/up/file")), wanted);
    }

    #[test]
    #[ignore = "needs root"]
    fn links_are_checked_in_every_directory_on_the_way() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        fs::create_dir_all(at("shared/logs/weir")).unwrap();
        fs::create_dir_all(at("private/weir")).unwrap();
        symlink("shared/logs", at("logs")).unwrap();
        fs::set_permissions(at("shared"), Permissions::from_mode(0o777)).unwrap();
        for path in ["logs/weir", "shared/logs/weir"] {
            assert!(locate(&at(path)).is_ok(), "{path}");
        }
        fs::rename(at("shared/logs"), at("shared/before")).unwrap();
        symlink("../private", at("shared/logs")).unwrap();
        lchown(at("shared/logs"), Some(65534), None).unwrap();
        for path in ["logs/weir", "shared/logs/weir"] {
            assert_eq!(locate(&at(path)).err(), Some(Errno::LOOP), "{path}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn links_of_another_user_lead_only_to_files_of_that_user() {
        const OTHER: Option<u32> = Some(65534);
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        for version in ["app", "app/1", "app/2"] {
            fs::create_dir(at(version)).unwrap();
        }
        for (name, target) in [("app/current", "1"), ("app/other", "2")] {
            symlink(target, at(name)).unwrap();
            lchown(at(name), OTHER, None).unwrap();
        }
        for theirs in ["app", "app/1"] {
            chown(at(theirs), OTHER, None).unwrap();
        }
        symlink("..", at("app/1/up")).unwrap();
        assert!(locate(&at("app/current")).is_ok());
        // The link is that of root, but the other user has led there.
        assert_eq!(locate(&at("app/current/up/1")).err(), Some(Errno::LOOP));
        assert_eq!(locate(&at("app/other")).err(), Some(Errno::LOOP));
    }
}
