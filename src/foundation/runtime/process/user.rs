#![allow(unsafe_code)]
//! Switches a process that was started as root to another user.
//!
//! The switch has two steps. [`UserAccount::assume`] comes before the process creates any file,
//! socket or ring, so that all of them belong to the user. It keeps one privilege, that of binding
//! ports below 1024, and [`BindPrivilege::give_up`] ends that when the listeners are open.
//!
//! Workers that connect from the addresses of clients also need CAP_NET_RAW. If the configuration
//! asks for that, they keep it, and so does the thread that starts the process of an upgrade.
//!
//! Linux keeps credentials for each thread, and only a change of ids through the C library reaches
//! all threads. So root remains the saved user id between the steps: when it goes, the kernel
//! clears the capabilities of each thread.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, lchown};
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::{Uid, geteuid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::process::limits;

const USERS: &str = "/etc/passwd";
const GROUPS: &str = "/etc/group";

/// A user and a group to run as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserAccount {
    uid: u32,
    gid: u32,
}

/// The privilege of binding ports below 1024, which a process keeps while it starts.
#[derive(Debug)]
#[must_use = "the process can become root again until this is given up"]
pub struct BindPrivilege {
    uid: u32,
}

/// The access that an operation on a file needs.
#[derive(Clone, Copy, Debug)]
pub enum Permission {
    Execute,
    Read,
    Write,
}

impl UserAccount {
    /// Looks up `USER` or `USER:GROUP`, each a name or a number. The default group is the primary
    /// group of the user.
    ///
    /// # Errors
    /// If a name is unknown, or the user has no primary group and none is given.
    pub fn look_up(text: &str) -> io::Result<UserAccount> {
        if let Some((user, group)) = text.split_once(':') {
            return Ok(UserAccount {
                uid: user_id(user)?,
                gid: group_id(group)?,
            });
        }
        match find(USERS, text).and_then(|entry| Some((entry.id, entry.primary_group?))) {
            Some((uid, gid)) => Ok(UserAccount { uid, gid }),
            None => Err(io::Error::other(format!(
                "{text} is not in {USERS}; create the user, or write numbers such as \"1000:1000\""
            ))),
        }
    }

    /// Returns the number of the user.
    #[must_use]
    pub fn id(self) -> u32 {
        self.uid
    }

    /// Reports whether the process runs as this user.
    #[must_use]
    pub fn is_current(self) -> bool {
        self.uid == geteuid().as_raw()
    }

    /// Creates a directory for this account. One that exists keeps its owner.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create_directory(self, path: &Path) -> io::Result<()> {
        match DirBuilder::new().mode(0o750).create(path) {
            Ok(()) => lchown(path, Some(self.uid), Some(self.gid)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Switches from root to this account, without supplementary groups. No program that the
    /// process starts can gain privileges afterwards. The process must have no other thread that
    /// does any work.
    ///
    /// # Errors
    /// If the kernel rejects the call. The process must then exit.
    pub fn assume(self) -> io::Result<BindPrivilege> {
        // Only root may raise the hard limits.
        let _ = limits::raise_descriptors();
        let _ = limits::raise_memlock();
        thread::set_no_new_privs(true)?;
        // Only a capability in the bounding set can become inheritable.
        let mut sets = thread::capabilities(None)?;
        sets.inheritable = sets.permitted & CapabilitySet::NET_RAW;
        let raw = match thread::set_capabilities(None, sets) {
            Ok(()) => sets.inheritable,
            Err(_) => CapabilitySet::empty(),
        };
        for bit in 0..u64::BITS {
            // This fails for unknown capabilities and in containers without CAP_SETPCAP. Either is
            // harmless, because no_new_privs already keeps programs from gaining capabilities.
            let capability = CapabilitySet::from_bits_retain(1 << bit);
            let _ = thread::remove_capability_from_bounding_set(capability);
        }
        // SAFETY: no other thread runs that could read the environment.
        unsafe {
            // It belongs to the session of root, which this user cannot enter.
            std::env::remove_var("XDG_RUNTIME_DIR");
        }
        // SAFETY: the calls take only numbers and an empty list, which is not read.
        unsafe {
            checked(libc::setgroups(0, std::ptr::null()))?;
            checked(libc::setresgid(self.gid, self.gid, self.gid))?;
            checked(libc::setresuid(self.uid, self.uid, 0))?;
        }
        keep_only(CapabilitySet::NET_BIND_SERVICE | raw)?;
        Ok(BindPrivilege { uid: self.uid })
    }
}

impl BindPrivilege {
    /// Gives up CAP_NET_RAW, which the threads of [`BindPrivilege::without`] would otherwise keep.
    ///
    /// # Errors
    /// If the kernel rejects the call.
    pub fn give_up_raw_sockets(&self) -> io::Result<()> {
        keep_only(CapabilitySet::NET_BIND_SERVICE)
    }

    /// Runs `work` on a thread without the privilege, so that the threads and rings that it creates
    /// never have it. [`BindPrivilege::give_up`] cannot reach the threads that the kernel starts
    /// for a ring.
    ///
    /// # Errors
    /// The error of `work`, or the reason why it could not be run.
    pub fn without<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let uid = Uid::from_raw(self.uid);
        std::thread::scope(|scope| {
            let unprivileged = std::thread::Builder::new().spawn_scoped(scope, || {
                let sets = thread::capabilities(None)?;
                if sets.permitted.contains(CapabilitySet::NET_RAW) {
                    switch_with_raw_sockets(uid)?;
                } else {
                    thread::set_thread_res_uid(uid, uid, uid)?;
                    check_no_capabilities()?;
                }
                work()
            })?;
            unprivileged
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Gives up the privilege in all threads, for good.
    ///
    /// # Errors
    /// If the kernel rejects the call. The process must then exit.
    pub fn give_up(self) -> io::Result<()> {
        // SAFETY: the call takes only numbers.
        checked(unsafe { libc::setresuid(self.uid, self.uid, self.uid) })?;
        check_no_capabilities()
    }
}

impl Permission {
    /// Checks that the user of the process has this permission for a file.
    ///
    /// # Errors
    /// If the permission is denied; the message says what to grant.
    pub fn check(self, path: &Path) -> io::Result<()> {
        let wanted = match self {
            Permission::Execute => Access::EXEC_OK,
            Permission::Read => Access::READ_OK,
            Permission::Write => Access::WRITE_OK,
        };
        match access(path, wanted) {
            Err(Errno::ACCESS) => Err(self.explain(Errno::ACCESS.into())),
            _ => Ok(()),
        }
    }

    /// Adds what to grant to an error, if its cause is the lack of this permission.
    #[must_use]
    pub fn explain(self, error: io::Error) -> io::Error {
        if Errno::from_io_error(&error) != Some(Errno::ACCESS) || is_root() {
            return error;
        }
        let what = match self {
            Permission::Execute => "execute it and enter its directories",
            Permission::Read => "read it and enter its directories",
            Permission::Write => "write to it and to its directory",
        };
        let text = format!("permission denied; allow user {} to {what}", name());
        io::Error::new(error.kind(), text)
    }
}

/// Reports whether the process runs as root.
#[must_use]
pub fn is_root() -> bool {
    geteuid().is_root()
}

/// Reports whether the process ignores the capabilities of a program file when it starts one.
#[must_use]
pub fn ignores_file_capabilities() -> bool {
    thread::no_new_privs().unwrap_or(false)
}

/// Returns the name of the user of the process, or its number if it has no name.
#[must_use]
pub fn name() -> String {
    user_name(geteuid().as_raw())
}

/// Returns the name of a user, or its number if it has no name.
#[must_use]
pub fn user_name(uid: u32) -> String {
    let number = uid.to_string();
    find(USERS, &number).map_or(number, |entry| entry.name)
}

/// Returns the user whose login a process belongs to. `sudo` and `su` do not change it.
#[must_use]
pub fn login_user(pid: i32) -> Option<u32> {
    parse_id(&fs::read_to_string(format!("/proc/{pid}/loginuid")).ok()?)
}

/// Returns the id of a user that is given by name or number.
///
/// # Errors
/// If the name is unknown.
pub fn user_id(name: &str) -> io::Result<u32> {
    id_in(USERS, name)
}

/// Returns the id of a group that is given by name or number.
///
/// # Errors
/// If the name is unknown.
pub fn group_id(name: &str) -> io::Result<u32> {
    id_in(GROUPS, name)
}

fn id_in(list: &str, name: &str) -> io::Result<u32> {
    parse_id(name)
        .or_else(|| Some(find(list, name)?.id))
        .ok_or_else(|| {
            io::Error::other(format!("{name} is not in {list}; write its number instead"))
        })
}

/// A line of the list of users or groups.
struct UserOrGroup {
    name: String,
    id: u32,
    /// Only meaningful for a user.
    primary_group: Option<u32>,
}

/// Finds a user or group by name or number.
fn find(list: &str, wanted: &str) -> Option<UserOrGroup> {
    let bytes = fs::read(list).ok()?;
    String::from_utf8_lossy(&bytes).lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        let id = parse_id(fields.nth(1)?)?;
        (name == wanted || parse_id(wanted) == Some(id)).then(|| UserOrGroup {
            name: name.to_owned(),
            id,
            primary_group: fields.next().and_then(parse_id),
        })
    })
}

/// Parses an id. The highest number is none: to the kernel it means "keep the current id".
fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// Drops all other capabilities of the calling thread.
fn keep_only(wanted: CapabilitySet) -> io::Result<()> {
    let kept = thread::capabilities(None)?.permitted & wanted;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: kept & CapabilitySet::NET_RAW,
    };
    Ok(thread::set_capabilities(None, sets)?)
}

/// Switches the calling thread to a user for good. It keeps CAP_NET_RAW, and passes that on to
/// programs.
fn switch_with_raw_sockets(uid: Uid) -> io::Result<()> {
    thread::set_keep_capabilities(true)?;
    thread::set_thread_res_uid(uid, uid, uid)?;
    thread::set_keep_capabilities(false)?;
    keep_only(CapabilitySet::NET_RAW)?;
    Ok(thread::configure_capability_in_ambient_set(
        CapabilitySet::NET_RAW,
        true,
    )?)
}

fn check_no_capabilities() -> io::Result<()> {
    if thread::capabilities(None)?.permitted.is_empty() {
        Ok(())
    } else {
        Err(io::Error::other(
            "capabilities remain after the switch to another user; start weir without the secure \
             bits keep-caps and no-setuid-fixup",
        ))
    }
}

fn checked(result: libc::c_int) -> io::Result<()> {
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_are_found_by_name_or_number() {
        for (text, uid, gid) in [
            ("root", 0, 0),
            ("0", 0, 0),
            ("root:7", 0, 7),
            ("123456:root", 123_456, 0),
        ] {
            assert_eq!(
                UserAccount::look_up(text).unwrap(),
                UserAccount { uid, gid }
            );
        }
    }

    #[test]
    fn account_that_would_keep_an_id_of_root_is_rejected() {
        for text in ["123456", "4294967295:7", "7:4294967295", "7:", "no-such"] {
            assert!(UserAccount::look_up(text).is_err(), "{text}");
        }
    }
}
