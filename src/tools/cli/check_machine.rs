//! The arguments of `weir check --machine`.

use std::path::PathBuf;

use clap::Args;

/// Arguments of `weir check --machine`.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Machine")]
pub struct CheckMachine {
    /// Check this machine instead of a configuration: kernel settings, io_uring, memory and
    /// hardware, with a reason and a fix for each finding
    #[arg(long, conflicts_with_all = ["config", "file", "print"])]
    pub machine: bool,
    /// Expected number of concurrent connections
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 100_000,
        requires = "machine"
    )]
    pub connections: u32,
    /// Number of backend addresses
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 10,
        requires = "machine"
    )]
    pub backends: u32,
    /// Also check the queues and interrupts of this network card
    #[arg(long, value_name = "NAME", requires = "machine")]
    pub device: Option<String>,
    /// Also check the limits of this running process
    #[arg(long, requires = "machine")]
    pub pid: Option<u32>,
    /// Print JSON
    #[arg(long, requires = "machine")]
    pub json: bool,
    /// Correct the kernel settings until the next boot
    #[arg(long, requires = "machine", conflicts_with = "json")]
    pub apply: bool,
    /// Read /proc and /sys below this directory
    #[arg(
        long,
        value_name = "DIRECTORY",
        default_value = "/",
        requires = "machine",
        hide = true
    )]
    pub root: PathBuf,
}
