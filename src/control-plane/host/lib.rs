//! What a node has on its host: the configuration file, the paths of the admin interface and
//! listening sockets. The command-line tools use these without depending on the control thread.

pub mod admin_paths;
pub mod config_file;
pub mod listen;
