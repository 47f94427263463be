//! Builds the settings of the `[admin]` section.

use std::path::Path;

use crate::{
    admin::{self, token_file::TokenFile},
    config::{file, layers::SYSTEM_TOKEN_FILE, sink::Sink},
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
        read_token: section.read_token.value.clone().map(|token| token.0),
        show_responses: section.show_responses.value,
    }
}

/// Reports a blank token file, as for every other file that a setting names. A reload would
/// otherwise turn off the admin API while a platform is rewriting the secret.
pub(super) fn check_token_file(section: &file::Admin, settings: &admin::Settings, sink: &mut Sink) {
    if let Some(file) = settings.needed_token_file()
        && file.is_blank()
    {
        let span = section.token_file.span.clone();
        let message = format!("the token file {} is empty or blank", file.path.display());
        let hint = "write a token to it, or delete it to get a new token";
        sink.error(span, message).hint(hint);
    }
}

pub(super) fn check_read_token(section: &file::Admin, settings: &admin::Settings, sink: &mut Sink) {
    let Some(read_token) = &settings.read_token else {
        return;
    };

    let admin_token = match settings.needed_token_file() {
        Some(file) => file.peek().and_then(Result::ok),
        None => settings.token.clone(),
    };
    if admin_token.as_ref() == Some(read_token) {
        let span = section.read_token.span.clone();
        let message = "`admin.read_token` must differ from the admin token";
        let hint = "use another value, such as the output of `openssl rand -hex 32`";
        sink.error(span, message).hint(hint);
    }
}
