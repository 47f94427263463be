//! `oncegate init`: creates a folder with a starter configuration and its secrets.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
};

use base64::prelude::{BASE64_STANDARD, Engine as _};

use super::{Exit, error::CliError, output};
use crate::admin::auth::generate_token;

const CONFIG: &str = include_str!("init/oncegate.toml");
const SERVICES: &str = include_str!("init/services.yaml");

/// Ends the configuration, except with Compose, where `services.yaml` has these settings.
const WITHOUT_COMPOSE: &str = include_str!("init/without-compose.toml");

const GITIGNORE: &str = "\
# Keys, passwords, the admin token and the store must stay out of version control.
*.key
*-password
oncegate.token
*.db
*.db-*
";

const COMPOSE_GITIGNORE: &str = "\
# Every other file may hold a secret.
*
!/.gitignore
!/services.yaml
!/config/
!/config/oncegate.toml
";

const STEPS: &str = "\
Next, in that folder:
  1. Put your own values in oncegate.toml, at the numbered comments.
  2. Test them with `oncegate doctor`, and start the proxy with `oncegate run`.
  3. Send a request through the proxy, and read `oncegate report`.
";

const COMPOSE_STEPS: &str = "\
Next, as in docs/guides/docker.md:
  1. Put your own values in services.yaml and config/oncegate.toml, at the numbered comments.
  2. Include services.yaml in your Compose project, and start oncegate beside your API.
  3. Test oncegate on 127.0.0.1:9181 before you point your proxy at it.
";

const CAUTIONS: &str = "\
Nothing is protected until you set mode = \"enforce\".
Back up both keys. Another server of the same API needs a copy of these files, and the same store.
Do not run `init` there, because retries would execute again with other keys.
";

/// The group of the user in the container image.
const IMAGE_GROUP: u32 = 65532;

/// Create a folder with a starter configuration and its keys
///
/// Writes oncegate.toml in shadow mode, an encryption key, a hash key and a .gitignore. Run it once
/// for each API, and give every other server of that API a copy of the files.
///
/// Example: oncegate init my-api
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Folder to write to, which must be new or empty
    #[arg(value_name = "DIR")]
    dir: PathBuf,

    /// Write a folder to include in a Docker Compose project, with Redis as the store
    #[arg(long)]
    compose: bool,
}

pub(super) fn execute(args: &Args) -> Result<Exit, CliError> {
    let dir = args.dir.display();
    let written = Folder::open(&args.dir).and_then(|folder| {
        if args.compose {
            folder.write_compose_files()
        } else {
            folder.write_starter_files()
        }
    });

    match written {
        Ok(steps) => Ok(output::print(&format!(
            "Created a configuration and its two keys in {dir}\n\n{steps}\n{CAUTIONS}"
        ))),
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
            Err(CliError::failed(format!(
                "{dir} is not empty, so nothing was written\n  \
                 hint: name a new or empty folder. If oncegate already uses this one, keep its \
                 files, because retries would execute again with new keys"
            )))
        }
        Err(error) => Err(CliError::failed(format!(
            "cannot write to {dir}: {error}\n  \
             hint: name a new or empty folder that this user can write to"
        ))),
    }
}

/// A folder that is being filled. If it is dropped before it is complete, it removes what it has
/// created.
struct Folder<'a> {
    root: &'a Path,
    created: Vec<PathBuf>,
}

impl<'a> Folder<'a> {
    /// Creates `root` and its parents if they are missing.
    ///
    /// # Errors
    /// Fails if `root` has any entry. That entry could be a store, whose records new keys would hide.
    fn open(root: &'a Path) -> io::Result<Self> {
        let mut folder = Self {
            root,
            created: Vec::new(),
        };

        let mut path = PathBuf::new();
        for component in root {
            path.push(component);
            if !path.try_exists()? {
                folder.create_dir(&path)?;
            }
        }

        match root.read_dir()?.next() {
            None => Ok(folder),
            Some(_) => Err(io::ErrorKind::DirectoryNotEmpty.into()),
        }
    }

    /// Completes the folder, and returns the user's next steps.
    fn write_starter_files(mut self) -> io::Result<String> {
        let config = format!("{CONFIG}{WITHOUT_COMPOSE}");
        self.write(".gitignore", 0o644, GITIGNORE)?;
        self.write("oncegate.toml", 0o644, &config)?;
        self.write("oncegate.key", 0o600, &generate_key()?)?;
        self.write("oncegate-hash.key", 0o600, &generate_key()?)?;

        self.keep();
        Ok(STEPS.to_owned())
    }

    /// Completes the folder for Compose, and returns the user's next steps.
    fn write_compose_files(mut self) -> io::Result<String> {
        let variables = format!("ONCEGATE_STORE_PASSWORD={}\n", generate_token()?);
        let services = SERVICES.replace("VERSION", env!("CARGO_PKG_VERSION"));
        self.write(".gitignore", 0o644, COMPOSE_GITIGNORE)?;
        self.write("services.yaml", 0o644, &services)?;
        self.write(".env", 0o600, &variables)?;

        // The container reads the keys through their group. With the set-group-ID bit, a key that
        // is added later gets that group too.
        let config_dir = self.root.join("config");
        self.create_dir(&config_dir)?;
        fs::set_permissions(&config_dir, Permissions::from_mode(0o2755))?;
        self.write("config/oncegate.key", 0o640, &generate_key()?)?;
        self.write("config/oncegate-hash.key", 0o640, &generate_key()?)?;

        // Everyone may read this file, because an editor that replaces it can change its group.
        self.write("config/oncegate.toml", 0o644, &compose_config())?;

        let mut steps = COMPOSE_STEPS.to_owned();
        if config_dir.metadata()?.gid() != IMAGE_GROUP {
            steps += &format!(
                "Before step 2, let the container read the keys: \
                 sudo chgrp -R {IMAGE_GROUP} config\n"
            );
        }

        self.keep();
        Ok(steps)
    }

    fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)?;
        self.created.push(path.to_owned());
        Ok(())
    }

    /// Writes a new file with exactly this `mode`, whatever the umask is.
    fn write(&mut self, name: &str, mode: u32, text: &str) -> io::Result<()> {
        let path = self.root.join(name);
        let mut file = File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path)?;
        self.created.push(path);

        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }

    fn keep(mut self) {
        self.created.clear();
    }
}

impl Drop for Folder<'_> {
    fn drop(&mut self) {
        for path in self.created.iter().rev() {
            // A failure is ignored, so that the error of the write is reported.
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
        }
    }
}

fn compose_config() -> String {
    CONFIG.replace(
        "url = \"http://127.0.0.1:9000\"\n",
        "url = \"http://api:9000\"\n\
         # Keep health_uri. Without it, a container that takes over your API's address in a deploy \
         can get its payments.\n",
    )
}

/// Returns a line with 256 random bits in base64.
fn generate_key() -> io::Result<String> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(io::Error::other)?;
    Ok(BASE64_STANDARD.encode(key) + "\n")
}
