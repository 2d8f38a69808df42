//! What the control plane shares with the command-line tools: the configuration file, the paths of
//! the admin interface, listening sockets and the HTTP client. The tools use these without
//! depending on the control thread.

pub mod admin_paths;
pub mod admin_tls;
pub mod config_file;
pub mod http_client;
pub mod listen;
