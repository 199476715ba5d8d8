//! Linux control groups (version 1), which limit or freeze a process.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use nix::unistd::Pid;

/// Dropping it removes the group and its limits.
pub struct ControlGroup {
    folder: PathBuf,
}

impl ControlGroup {
    /// Creates a group of a controller such as `freezer`.
    ///
    /// # Panics
    ///
    /// If the group cannot be created: many machines only have version 2.
    pub fn make(controller: &str) -> ControlGroup {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let name = format!("posthorn-{}-{number}", std::process::id());
        let folder = Path::new("/sys/fs/cgroup").join(controller).join(name);
        if let Err(error) = fs::create_dir(&folder) {
            panic!(
                "cannot create {} (needs root and control groups version 1): {error}",
                folder.display()
            );
        }
        ControlGroup { folder }
    }

    /// Creates a group that gets this share of one core. This also works with version 2.
    pub fn with_processor(percent: u32) -> ControlGroup {
        let is_version_1 = Path::new("/sys/fs/cgroup/cpu/tasks").exists();
        let (controller, file) =
            if is_version_1 { ("cpu", "cpu.cfs_quota_us") } else { ("", "cpu.max") };
        let group = ControlGroup::make(controller);
        group.set(file, &(percent * 1000).to_string());
        group
    }

    /// Moves a process into the group, with all its threads.
    pub fn take(&self, process: Pid) {
        self.set("cgroup.procs", &process.to_string());
    }

    pub fn set(&self, file: &str, value: &str) {
        fs::write(self.folder.join(file), value).expect("the control group is accessible");
    }

    pub fn get(&self, file: &str) -> String {
        let value =
            fs::read_to_string(self.folder.join(file)).expect("the control group is accessible");
        value.trim_end().to_owned()
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        // If a test ends early, its node is still in the group and may be frozen. Thaw it and move it
        // out: only an empty group can be removed. Other controllers have no such file.
        drop(fs::write(self.folder.join("freezer.state"), "THAWED"));
        let outside = self.folder.with_file_name("cgroup.procs");
        let processes = fs::read_to_string(self.folder.join("cgroup.procs")).unwrap_or_default();
        for process in processes.lines() {
            drop(fs::write(&outside, process));
        }
        drop(fs::remove_dir(&self.folder));
    }
}
