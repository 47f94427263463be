//! Credential rotation: lets the store re-read the `${file:…}` references in `store.url` and `store.sentinel_auth`
//! when it connects, so that a changed password needs no restart.

use std::sync::Arc;

use toml::de::DeValue;

use super::{
    file,
    interpolate::{Context, Template},
    value::FromText,
};
use crate::store::{CredentialSource, Credentials, Location, Rotation};

/// The unexpanded store settings that hold credentials. A field is `None` unless its setting refers to a file.
pub(super) struct CredentialTemplates {
    url: Option<Template>,
    sentinel_auth: Option<Template>,
}

impl CredentialTemplates {
    /// Copies the settings from a tree whose references have not been expanded yet.
    pub(super) fn find(root: &DeValue<'_>, context: &Context<'_>) -> Self {
        let template = |key: &str| Template::new(root.get("store")?.get_ref().get(key)?.get_ref().as_str()?, context);
        Self { url: template("url"), sentinel_auth: template("sentinel_auth") }
    }

    /// Builds the store's credential sources. `store` is the section as it was loaded.
    pub(super) fn into_rotation(self, store: &file::Store) -> Rotation {
        let loaded = store.url.value.clone();
        let url = source("store.url", self.url, move |location: Location| {
            // Credentials for another server must not be sent to this one.
            if location.has_same_address(&loaded) {
                Ok(location.credentials())
            } else {
                Err("the address in store.url has changed, which requires a restart".to_owned())
            }
        });
        let sentinel = source("store.sentinel_auth", self.sentinel_auth, |credentials: Option<Credentials>| {
            Ok(credentials.unwrap_or_default())
        });
        Rotation { url, sentinel }
    }
}

/// Returns a source that expands `template` and parses it as `T` on each read, or an empty one without a template.
/// `T` must set [`FromText::ERRORS_OMIT_INPUT`], because errors are logged.
fn source<T: FromText + 'static>(
    key: &'static str,
    template: Option<Template>,
    to_credentials: impl Fn(T) -> Result<Credentials, String> + Send + Sync + 'static,
) -> CredentialSource {
    let Some(template) = template else { return CredentialSource::default() };
    CredentialSource::new(Arc::new(move || -> Result<Credentials, String> {
        let value = template.expand().and_then(|text| T::parse(&text));
        to_credentials(value.map_err(|error| format!("{key}: {}", error.message))?)
    }))
}
