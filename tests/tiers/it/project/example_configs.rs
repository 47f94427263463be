//! Every file in `config/` is valid without environment variables, beside the two keys of
//! `oncegate init`.

use std::path::{Path, PathBuf};

use oncegate::internal::config::{self, ConfigSource};

use crate::support::encryption::write_key_files;

fn example_files() -> Vec<PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("config");
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == "toml")
        })
        .collect();
    files.sort();
    files
}

#[test]
fn example_configs_load_without_warnings() {
    let files = example_files();
    let names: Vec<_> = files
        .iter()
        .map(|path| path.file_name().unwrap().to_str().unwrap())
        .collect();
    assert_eq!(names, ["forms.toml", "payments.toml", "reference.toml"]);

    let dir = tempfile::tempdir().unwrap();
    write_key_files(dir.path());
    for file in files {
        let copy = dir.path().join(file.file_name().unwrap());
        std::fs::copy(file, &copy).unwrap();

        let source = ConfigSource {
            file: Some(copy),
            ..ConfigSource::default()
        };
        let loaded = source
            .load()
            .unwrap_or_else(|diagnostics| panic!("{}", diagnostics.render(false)));
        assert!(
            loaded.warnings.is_empty(),
            "{}",
            config::render(&loaded.warnings, false)
        );
    }
}
