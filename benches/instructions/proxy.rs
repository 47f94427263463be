//! The measured process: oncegate on a single-threaded runtime.
//!
//! It first prints its addresses to stdout. For each line on stdin, it then starts a new profile
//! and prints an empty line. It exits when stdin closes.

use std::{
    hint::black_box,
    io::{self, Write},
    path::Path,
    thread,
    time::Duration,
};

use oncegate::internal::{
    app::{App, log},
    config::ConfigSource,
};
use tokio::sync::oneshot;

use crate::Result;

pub(crate) fn run(file: &Path) -> Result<()> {
    let loaded = ConfigSource::new(Some(file.to_owned()))
        .load()
        .map_err(|diagnostics| format!("{diagnostics:?}"))?;
    let (_, _flush_guard) = log::install(loaded.settings.log)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let app = App::start(loaded.settings).await?;
        let admin = app.admin_address().ok_or("there is no admin listener")?;
        println!("{} {admin}", app.address());
        io::stdout().flush()?;
        let (stop_sender, stop_receiver) = oneshot::channel();
        thread::spawn(move || {
            for _ in io::stdin().lines().map_while(io::Result::ok) {
                start_new_profile();
                println!();
            }
            let _ = stop_sender.send(());
        });
        drop(stop_receiver.await);
        app.stop(Duration::from_secs(10)).await?;
        Ok::<(), Box<dyn std::error::Error + Send + Sync>>(())
    })?;
    drop(runtime);
    Ok(())
}

/// Does nothing itself. Callgrind writes out its counts and resets them whenever this is called.
#[inline(never)]
fn start_new_profile() {
    black_box("start_new_profile");
}
