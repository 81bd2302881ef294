//! Linux facilities shared by sources and drivers. This module depends on neither.

pub(crate) mod beat;
mod boot_time;
pub(crate) mod capabilities;
pub(crate) mod command;
pub(crate) mod cpu_time;
pub(crate) mod descriptors;
pub(crate) mod frames;
pub(crate) mod local_ports;
pub(crate) mod locked_memory;
pub(crate) mod memory;
pub(crate) mod netfilter;
pub mod netlink;
mod netlink_message;
pub(crate) mod nss;
pub(crate) mod offloads;
mod packet_socket;
pub(crate) mod poll;
pub(crate) mod privileges;
pub(crate) mod prober;
pub mod process;
pub(crate) mod proxy_protocol;
pub(crate) mod reverse_path;
pub(crate) mod root_owned;
pub(crate) mod run_dir;
pub(crate) mod secret_file;
pub(crate) mod socket_table;
pub(crate) mod state_file;
pub(crate) mod tc_filters;
pub(crate) mod tcp;
pub(crate) mod timer;
pub(crate) mod tls;

pub use boot_time::boot_time;
pub(crate) use packet_socket::AsyncPacketSocket;
pub use packet_socket::{PacketSocket, Wire};
pub use run_dir::{RUN_DIR_VARIABLE, run_dir};
pub use state_file::{StateFile, StateFileError};
