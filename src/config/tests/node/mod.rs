//! The sections of the node.

use super::*;

mod admin;
mod cluster;
mod logs;
mod overload;
mod restart;
