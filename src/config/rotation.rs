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
        let store = root.get("store");
        let template = |key: &str| {
            let value = store?.get_ref().get(key)?;
            Template::new(value.get_ref().as_str()?, context)
        };

        Self {
            url: template("url"),
            password: template("password"),
            sentinel_auth: template("sentinel_auth"),
        }
    }

    /// Builds the store's credential sources. `store` is the section as it was loaded.
    pub(super) fn into_rotation(self, store: &file::Store) -> Rotation {
        let mut rotation = Rotation::default();

        if self.url.is_some() || self.password.is_some() {
            let url = Rereadable {
                key: "store.url",
                template: self.url,
                loaded: store.url.value.clone(),
            };
            let password = Rereadable {
                key: "store.password",
                template: self.password,
                loaded: store.password.value.clone(),
            };
            let reader = move || read_store_credentials(&url, &password);
            rotation.url = CredentialSource::new(Arc::new(reader));
        }

        if self.sentinel_auth.is_some() {
            let sentinel_auth = Rereadable {
                key: "store.sentinel_auth",
                template: self.sentinel_auth,
                loaded: store.sentinel_auth.value.clone(),
            };
            // An empty setting is `None`, which becomes credentials without a user or password.
            let reader = move || sentinel_auth.current().map(Option::unwrap_or_default);
            rotation.sentinel = CredentialSource::new(Arc::new(reader));
        }

        rotation
    }
}

/// Returns the credentials that are now in `store.url`. If `store.password` is set, it replaces the
/// URL's password.
fn read_store_credentials(
    url: &Rereadable<Location>,
    password: &Rereadable<Option<String>>,
) -> Result<Credentials, String> {
    let location = url.current()?;
    // Credentials for another server must not be sent to this one.
    if !location.has_same_address(&url.loaded) {
        return Err("the address in store.url has changed, which requires a restart".to_owned());
    }

    let mut credentials = location.credentials();
    if let Some(current_password) = password.current()? {
        credentials.password = Some(current_password);
    }
    Ok(credentials)
}

/// A setting whose value may come from files that change.
struct Rereadable<T> {
    key: &'static str,
    /// The unexpanded setting, or `None` if it refers to no file.
    template: Option<Template>,
    /// The value when the configuration was loaded.
    loaded: T,
}

impl<T: FromText + Clone> Rereadable<T> {
    /// Reads the files again and returns the value. Errors are logged, so those of `T` must not
    /// quote its input.
    fn current(&self) -> Result<T, String> {
        let Some(template) = &self.template else {
            return Ok(self.loaded.clone());
        };

        let parsed = template.expand().and_then(|text| T::parse(&text));
        parsed.map_err(|error| format!("{}: {}", self.key, error.message))
    }
}
