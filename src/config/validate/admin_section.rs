//! Builds the settings of the `[admin]` section.

use std::path::Path;

use crate::{
    admin::{self, token_file::TokenFile},
    config::{file, layers::SYSTEM_TOKEN_FILE},
};

pub(in crate::config) fn resolve(section: &file::Admin, base_dir: &Path) -> admin::Settings {
    // A token file at a default path is read only if its owner and permissions show that no
    // untrusted user has chosen the token. `is_default` enables that check. The path also counts as
    // the default if the configuration spells it out, as the example configuration does.
    let default_paths = ["oncegate.token", SYSTEM_TOKEN_FILE].map(Path::new);
    let token_file = section.token_file.value.as_deref().map(|path| TokenFile {
        path: base_dir.join(path),
        is_default: default_paths.contains(&path),
    });

    admin::Settings {
        listen: section.listen.value.0.clone(),
        token: section.token.value.clone().map(|token| token.0),
        token_file,
        show_responses: section.show_responses.value,
    }
}
