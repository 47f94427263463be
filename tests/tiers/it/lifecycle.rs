//! Process lifecycle: reload, shutdown and service manager notifications.

mod allocator;
mod config_change;
mod expanded_settings;
mod reload;
mod saved_files;
mod shutdown;
mod store_lock;
mod systemd_notify;
mod text_settings;
