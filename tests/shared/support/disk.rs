//! A disk that a test can fill.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::proxy::as_root;

/// A file system in memory, unmounted on drop.
pub struct SmallDisk(PathBuf);

impl SmallDisk {
    pub fn mount(path: &Path, options: &str) -> Self {
        fs::create_dir(path).unwrap();
        let status = as_root("mount")
            .args(["-t", "tmpfs", "-o", options, "tmpfs"])
            .arg(path)
            .status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "mounting a file system needs root, or sudo"
        );
        Self(path.to_owned())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = as_root("umount").arg("--lazy").arg(&self.0).status();
    }
}
