//! Credential rotation: lets the store re-read the `${file:…}` references in `store.url`,
//! `store.password` and `store.sentinel_auth` when it connects, so that a changed password needs no
//! restart.

use std::sync::Arc;

use toml::de::DeValue;

use super::{
    file,
    interpolate::{Context, Template},
    value::FromText,
};
use crate::store::{CredentialSource, Credentials, Location, Rotation};

/// The unexpanded store settings that hold credentials. A field is `None` unless its setting refers
/// to a file.
pub(super) struct CredentialTemplates {
    url: Option<Template>,
    password: Option<Template>,
    sentinel_auth: Option<Template>,
}

impl CredentialTemplates {
    /// Copies the settings from a tree whose references have not been expanded yet.
    pub(super) fn find(root: &DeValue<'_>, context: &Context<'_>) -> Self {
        let template = |key: &str| {
            Template::new(
                root.get("store")?.get_ref().get(key)?.get_ref().as_str()?,
                context,
            )
        };
        Self {
            url: template("url"),
            password: template("password"),
            sentinel_auth: template("sentinel_auth"),
        }
    }

    /// Builds the store's credential sources. `store` is the section as it was loaded.
    pub(super) fn into_rotation(self, store: &file::Store) -> Rotation {
        let Self {
            url,
            password,
            sentinel_auth,
        } = self;
        let mut rotation = Rotation::default();
        if url.is_some() || password.is_some() {
            let (loaded_url, loaded_password) =
                (store.url.value.clone(), store.password.value.clone());
            rotation.url = CredentialSource::new(Arc::new(move || {
                let location: Location = reread("store.url", url.as_ref(), &loaded_url)?;
                // Credentials for another server must not be sent to this one.
                if !location.has_same_address(&loaded_url) {
                    return Err(
                        "the address in store.url has changed, which requires a restart".to_owned(),
                    );
                }
                let (in_url, password) = (
                    location.credentials(),
                    reread("store.password", password.as_ref(), &loaded_password)?,
                );
                Ok(Credentials {
                    password: password.or(in_url.password),
                    ..in_url
                })
            }));
        }
        if sentinel_auth.is_some() {
            rotation.sentinel = CredentialSource::new(Arc::new(move || {
                Ok(
                    reread("store.sentinel_auth", sentinel_auth.as_ref(), &None)?
                        .unwrap_or_default(),
                )
            }));
        }
        rotation
    }
}

/// Expands `template` and parses it, or returns `loaded` without a template. Errors are logged, so
/// those of `T` must not quote its input.
fn reread<T: FromText + Clone>(
    key: &str,
    template: Option<&Template>,
    loaded: &T,
) -> Result<T, String> {
    let Some(template) = template else {
        return Ok(loaded.clone());
    };
    template
        .expand()
        .and_then(|text| T::parse(&text))
        .map_err(|error| format!("{key}: {}", error.message))
}
