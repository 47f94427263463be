//! Fails a test if a task panics, in its own process or in a child. Tokio catches such a panic, so
//! a failed assertion in a task that nobody awaits would otherwise go unnoticed.

use std::{
    fs, panic,
    process::Stdio,
    sync::{Mutex, Once},
    thread,
};

use tempfile::NamedTempFile;

/// The name of the thread of each panic so far. The test harness names a thread after its test.
static PANICKED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Panics when dropped, if a thread with the name of the one that created it has panicked since.
pub struct PanicCheck {
    thread_name: String,
    earlier_panics: usize,
}

impl PanicCheck {
    pub fn new() -> Self {
        static INSTALL_HOOK: Once = Once::new();
        INSTALL_HOOK.call_once(|| {
            let print = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                PANICKED.lock().unwrap().push(current_thread_name());
                print(info);
            }));
        });

        Self {
            thread_name: current_thread_name(),
            earlier_panics: PANICKED.lock().unwrap().len(),
        }
    }

    /// Returns a multi-threaded runtime whose tasks this check covers too.
    pub fn runtime(&self) -> tokio::runtime::Runtime {
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_name(&self.thread_name)
            .build()
            .unwrap()
    }
}

impl Drop for PanicCheck {
    fn drop(&mut self) {
        let has_panicked =
            PANICKED.lock().unwrap()[self.earlier_panics..].contains(&self.thread_name);

        if !thread::panicking() {
            assert!(!has_panicked, "a task of this test panicked");
        }
    }
}

fn current_thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

/// Fails if the output of a child process reports a panic.
#[track_caller]
pub fn assert_no_panic(output: &str) {
    assert!(!output.contains(" panicked"), "{output}");
}

/// Collects the standard error of a child process. Panics when dropped, if the child has panicked.
pub struct CheckedStderr(NamedTempFile);

impl CheckedStderr {
    pub fn new() -> Self {
        Self(NamedTempFile::new().unwrap())
    }

    pub fn stdio(&self) -> Stdio {
        self.0.as_file().try_clone().unwrap().into()
    }
}

impl Drop for CheckedStderr {
    fn drop(&mut self) {
        let bytes = fs::read(&self.0).unwrap();
        let text = String::from_utf8_lossy(&bytes);

        // The test harness captures `eprint!`, and shows it only if the test fails.
        eprint!("{text}");
        if !thread::panicking() {
            assert_no_panic(&text);
        }
    }
}
