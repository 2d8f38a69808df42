//! Tests whether io_uring works on this machine, and explains what to change if it does not.
//!
//! At start weir uses each feature once. If one is missing, weir uses epoll instead, or does not
//! start if the configuration demands io_uring; the message names the cause and the command that
//! removes it.
//!
//! Collecting the facts ([`facts`]) is separate from judging them ([`diagnose`]), which is pure:
//! every failure is tested, including those this machine cannot have.

mod probe_ring;

use std::fmt;
use std::fs;

use crate::probe::probe_ring::try_ring;
use crate::process::limits::{MEMLOCK_BYTES_MIN, raise_memlock};

/// Oldest kernel with all features: `IORING_SETUP_NO_SQARRAY` came last.
const KERNEL_MIN: (u32, u32) = (6, 6);

const EPERM: i32 = 1;
const ENOMEM: i32 = 12;
const EACCES: i32 = 13;
const EMFILE: i32 = 24;
const ENFILE: i32 = 23;
const ENOSYS: i32 = 38;

/// The facts collected about this machine.
#[derive(Clone, Debug)]
pub struct MachineFacts {
    /// The kernel's release, as `uname -r` prints it.
    pub release: String,
    /// `kernel.io_uring_disabled`; 0 where the kernel does not have it.
    pub disabled: u32,
    /// Whether a seccomp filter is in force.
    pub filtered: bool,
    /// Bytes this process may lock, after raising the limit as far as allowed.
    pub memlock: Option<u64>,
    /// The result of creating and using a ring.
    pub ring: RingFacts,
}

/// The result of creating and using a ring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RingFacts {
    /// The first step the kernel rejected, with its error number.
    pub rejected: Option<(RingStep, i32)>,
    /// Operations and features that the kernel reports as missing.
    pub missing: Vec<&'static str>,
}

/// The steps of creating and using a ring, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RingStep {
    /// `io_uring_setup` without any flag.
    Setup,
    /// `io_uring_setup` with the flags a worker needs.
    SetupFlags,
    /// Listing the supported operations.
    Operations,
    /// Registering a ring of receive buffers.
    BufferRing,
    /// A multishot receive that really receives.
    MultishotRecv,
}

impl RingStep {
    fn name(self) -> &'static str {
        match self {
            RingStep::Setup => "io_uring_setup",
            RingStep::SetupFlags => {
                "io_uring_setup with SINGLE_ISSUER, DEFER_TASKRUN, COOP_TASKRUN and NO_SQARRAY"
            }
            RingStep::Operations => "IORING_REGISTER_PROBE",
            RingStep::BufferRing => "IORING_REGISTER_PBUF_RING",
            RingStep::MultishotRecv => "multishot IORING_OP_RECV",
        }
    }
}

/// A feature or resource that this machine lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingFeature {
    /// A sysctl disables io_uring, for all (2) or for the unprivileged (1).
    DisabledBySysctl(u32),
    /// The system call is rejected before it reaches io_uring.
    Forbidden {
        /// True if a seccomp filter is in force, which then is the cause.
        filtered: bool,
        errno: i32,
    },
    /// The kernel is older than the oldest supported one.
    KernelTooOld {
        release: String,
        /// Features found missing.
        missing: Vec<&'static str>,
    },
    /// The limit on locked memory is below what glommio needs to start.
    Memlock(u64),
    /// The kernel is recent but still lacks a feature.
    Missing {
        release: String,
        /// Features found missing.
        missing: Vec<&'static str>,
    },
    /// The kernel was built without io_uring.
    NotBuilt,
    /// Memory or descriptors ran out during the probe.
    Resources {
        /// The step that failed.
        step: RingStep,
        errno: i32,
    },
}

impl fmt::Display for MissingFeature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MissingFeature::DisabledBySysctl(level) => write!(
                f,
                "io_uring is turned off by a sysctl (kernel.io_uring_disabled = {level})\n  \
                 turn it on:  sysctl -w kernel.io_uring_disabled=0\n  \
                 permanently: echo 'kernel.io_uring_disabled = 0' > /etc/sysctl.d/60-weir.conf{}",
                match level {
                    1 => "\n  or run weir as a member of the group in kernel.io_uring_group",
                    _ => "",
                }
            ),
            MissingFeature::Forbidden { filtered, errno } => forbidden(f, *filtered, *errno),
            MissingFeature::KernelTooOld { release, missing } => write!(
                f,
                "the kernel is too old: {release}, weir needs {}.{} or newer (missing: {})\n  \
                 Debian 12:   apt install -t bookworm-backports linux-image-amd64, and reboot\n  \
                 elsewhere:   a distribution of 2024 or later (Debian 13, Ubuntu 24.04, RHEL 10)",
                KERNEL_MIN.0,
                KERNEL_MIN.1,
                missing.join(", ")
            ),
            MissingFeature::Memlock(bytes) => write!(
                f,
                "the locked memory limit is too low: {} KiB, weir needs {} KiB (RLIMIT_MEMLOCK)\n  \
                 shell:       ulimit -l 65536   (as root, or after raising the hard limit)\n  \
                 systemd:     LimitMEMLOCK=64M in the [Service] section\n  \
                 container:   docker run --ulimit memlock=67108864 ...\n  \
                 login:       '* - memlock 65536' in /etc/security/limits.conf",
                bytes / 1024,
                MEMLOCK_BYTES_MIN / 1024
            ),
            MissingFeature::Missing { release, missing } => write!(
                f,
                "the kernel ({release}) is recent enough but lacks: {}\n  \
                 it is patched or emulated (gVisor is known for it); run weir on a plain kernel",
                missing.join(", ")
            ),
            MissingFeature::NotBuilt => write!(
                f,
                "this kernel has no io_uring (built without CONFIG_IO_URING, or emulated)\n  \
                 boot a distribution's kernel, or run the container without gVisor"
            ),
            MissingFeature::Resources { step, errno } => write!(
                f,
                "{} failed: {}\n  \
                 not enough memory (machine or cgroup) or descriptors for a ring",
                step.name(),
                std::io::Error::from_raw_os_error(*errno)
            ),
        }
    }
}

fn forbidden(f: &mut fmt::Formatter<'_>, filtered: bool, errno: i32) -> fmt::Result {
    let name = match errno {
        EPERM => "EPERM",
        EACCES => "EACCES",
        ENOSYS => "ENOSYS",
        _ => "refused",
    };
    if filtered {
        write!(
            f,
            "io_uring is forbidden by a seccomp filter (io_uring_setup: {name})\n  \
             docker:      --security-opt seccomp=FILE: the default profile, io_uring_setup,\n  \
             \x20            io_uring_enter and io_uring_register added ('unconfined' to try)\n  \
             kubernetes:  securityContext.seccompProfile of type Localhost with that file\n  \
             systemd:     SystemCallFilter=@aio beside the groups already allowed"
        )
    } else {
        write!(
            f,
            "io_uring is forbidden by a security module (io_uring_setup: {name})\n  \
             SELinux:     ausearch -m avc -c weir | audit2allow shows the rule that is missing\n  \
             AppArmor:    allow io_uring in the profile that confines weir"
        )
    }
}

/// Returns what is missing, worst first; empty if the machine has everything.
#[must_use]
pub fn diagnose(facts: &MachineFacts) -> Vec<MissingFeature> {
    let mut lacks = Vec::new();
    let ring = &facts.ring;
    let mut missing = ring.missing.clone();
    match ring.rejected {
        None => {}
        Some((RingStep::Setup, errno @ (EPERM | EACCES | ENOSYS))) => {
            lacks.push(rejected_at_once(facts, errno));
        }
        Some((step, errno @ (ENOMEM | EMFILE | ENFILE))) => {
            lacks.push(MissingFeature::Resources { step, errno });
        }
        Some((_, errno @ (EPERM | EACCES))) if facts.filtered => {
            lacks.push(MissingFeature::Forbidden {
                filtered: true,
                errno,
            });
        }
        Some((step, _)) => missing.push(step.name()),
    }
    if !missing.is_empty() {
        let release = facts.release.clone();
        lacks.push(match version(&release) {
            Some(version) if version < KERNEL_MIN => {
                MissingFeature::KernelTooOld { release, missing }
            }
            _ => MissingFeature::Missing { release, missing },
        });
    }
    match facts.memlock {
        Some(bytes) if bytes < MEMLOCK_BYTES_MIN => lacks.push(MissingFeature::Memlock(bytes)),
        _ => {}
    }
    lacks
}

/// Returns the reason why not even a plain ring can be created. The sysctl is checked first,
/// because it is a certain cause. ENOSYS proves that io_uring is missing only if there is no
/// seccomp filter, which may return it as well.
fn rejected_at_once(facts: &MachineFacts, errno: i32) -> MissingFeature {
    if facts.disabled > 0 && errno == EPERM {
        return MissingFeature::DisabledBySysctl(facts.disabled);
    }
    if errno == ENOSYS && version(&facts.release).is_some_and(|version| version < KERNEL_MIN) {
        return MissingFeature::KernelTooOld {
            release: facts.release.clone(),
            missing: vec![RingStep::Setup.name()],
        };
    }
    if errno == ENOSYS && !facts.filtered {
        return MissingFeature::NotBuilt;
    }
    MissingFeature::Forbidden {
        filtered: facts.filtered,
        errno,
    }
}

/// Returns major and minor version of a release such as `6.18.44-amd64`.
#[must_use]
pub fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

/// Collects the facts about this machine. Raises the limit on locked memory for that, and creates
/// rings, which are dropped again.
#[must_use]
pub fn facts() -> MachineFacts {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let filtered = status.lines().any(|line| {
        let mode = line.strip_prefix("Seccomp:").map(str::trim);
        mode == Some("2")
    });
    let disabled = fs::read_to_string("/proc/sys/kernel/io_uring_disabled")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0);
    let uname = rustix::system::uname();
    MachineFacts {
        release: uname.release().to_string_lossy().into_owned(),
        disabled,
        filtered,
        memlock: raise_memlock(),
        ring: try_ring(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sound() -> MachineFacts {
        MachineFacts {
            release: "6.12.0-amd64".to_owned(),
            disabled: 0,
            filtered: false,
            memlock: None,
            ring: RingFacts::default(),
        }
    }

    fn rejected(step: RingStep, errno: i32) -> RingFacts {
        RingFacts {
            rejected: Some((step, errno)),
            missing: Vec::new(),
        }
    }

    fn only(facts: &MachineFacts) -> MissingFeature {
        let mut lacks = diagnose(facts);
        assert_eq!(lacks.len(), 1, "{lacks:?}");
        lacks.remove(0)
    }

    #[test]
    fn machine_with_all_features_lacks_nothing() {
        assert_eq!(diagnose(&sound()), []);
    }

    #[test]
    fn the_sysctl_is_named_with_the_command_that_undoes_it() {
        for level in [1, 2] {
            let facts = MachineFacts {
                disabled: level,
                ring: rejected(RingStep::Setup, EPERM),
                ..sound()
            };
            let lack = only(&facts);
            assert_eq!(lack, MissingFeature::DisabledBySysctl(level));
            let text = lack.to_string();
            assert!(
                text.contains("sysctl -w kernel.io_uring_disabled=0"),
                "{text}"
            );
            assert_eq!(text.contains("io_uring_group"), level == 1, "{text}");
        }
    }

    #[test]
    fn sysctl_is_not_reported_if_the_ring_works_anyway() {
        let facts = MachineFacts {
            disabled: 1,
            ..sound()
        };
        assert_eq!(diagnose(&facts), []);
    }

    #[test]
    fn seccomp_filter_is_named_whatever_error_it_returns() {
        for errno in [EPERM, ENOSYS, EACCES] {
            let facts = MachineFacts {
                filtered: true,
                ring: rejected(RingStep::Setup, errno),
                ..sound()
            };
            let text = only(&facts).to_string();
            assert!(text.contains("seccomp"), "{text}");
            assert!(text.contains("docker"), "{text}");
        }
    }

    #[test]
    fn without_seccomp_eperm_means_selinux_and_enosys_no_io_uring() {
        let mut facts = sound();
        facts.ring = rejected(RingStep::Setup, EPERM);
        assert!(only(&facts).to_string().contains("SELinux"));
        facts.ring = rejected(RingStep::Setup, ENOSYS);
        assert_eq!(only(&facts), MissingFeature::NotBuilt);
    }

    #[test]
    fn old_kernel_is_reported_with_its_missing_features() {
        let facts = MachineFacts {
            release: "6.1.0-28-amd64".to_owned(),
            ring: rejected(RingStep::SetupFlags, 22),
            ..sound()
        };
        let text = only(&facts).to_string();
        assert!(text.contains("6.1.0-28-amd64"), "{text}");
        assert!(text.contains("weir needs 6.6"), "{text}");
        assert!(text.contains("NO_SQARRAY"), "{text}");
    }

    #[test]
    fn a_recent_kernel_that_lacks_an_operation_is_not_called_old() {
        let mut facts = sound();
        facts.ring.missing = vec!["IORING_OP_ACCEPT"];
        let text = only(&facts).to_string();
        assert!(text.contains("lacks: IORING_OP_ACCEPT"), "{text}");
    }

    #[test]
    fn low_memlock_limit_is_reported_besides_other_problems() {
        let facts = MachineFacts {
            memlock: Some(64 * 1024),
            disabled: 2,
            ring: rejected(RingStep::Setup, EPERM),
            ..sound()
        };
        let lacks = diagnose(&facts);
        assert_eq!(
            lacks,
            [
                MissingFeature::DisabledBySysctl(2),
                MissingFeature::Memlock(64 * 1024)
            ]
        );
        let text = lacks[1].to_string();
        assert!(text.contains("64 KiB, weir needs 512 KiB"), "{text}");
        assert!(text.contains("LimitMEMLOCK="), "{text}");
    }

    #[test]
    fn lack_of_memory_for_a_ring_is_not_blamed_on_the_kernel() {
        let facts = MachineFacts {
            ring: rejected(RingStep::BufferRing, ENOMEM),
            ..sound()
        };
        let lack = only(&facts);
        let errno = ENOMEM;
        let step = RingStep::BufferRing;
        assert_eq!(lack, MissingFeature::Resources { step, errno });
    }

    #[test]
    fn kernel_releases_are_parsed() {
        assert_eq!(version("6.18.44-fc-v657"), Some((6, 18)));
        assert_eq!(version("5.14.0-427.el9"), Some((5, 14)));
        assert_eq!(version("6.6"), Some((6, 6)));
        assert_eq!(version("rolling"), None);
    }
}
