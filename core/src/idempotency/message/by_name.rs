//! Collects the values of several names during one pass over a list of members or fields.

use std::collections::HashMap;

use super::ExtractError;

/// The value that has been found for each wanted name. The time to add a value does not depend on
/// the number of names.
pub(super) struct ByName<'n, T> {
    /// An entry is `Ok(None)` until its name occurs, `Ok(Some(_))` after one occurrence, and
    /// `Err(Ambiguous)` after several.
    found: HashMap<&'n str, Result<Option<T>, ExtractError>>,
}

impl<'n, T: Clone> ByName<'n, T> {
    /// Starts a pass that wants the values of `names`.
    pub(super) fn new(names: &[&'n str]) -> Self {
        let found = names.iter().map(|&name| (name, Ok(None))).collect();
        Self { found }
    }

    /// Records `value`, if `name` is wanted.
    pub(super) fn add(&mut self, name: &str, value: T) {
        let Some(found) = self.found.get_mut(name) else {
            return;
        };

        *found = match found {
            Ok(None) => Ok(Some(value)),
            Ok(Some(_)) | Err(_) => Err(ExtractError::Ambiguous),
        };
    }

    /// Returns the only value of `name`, or `None` if it has none.
    ///
    /// # Errors
    /// Fails if `name` has several values, because applications may use the first, the last or all.
    pub(super) fn get(&self, name: &str) -> Result<Option<T>, ExtractError> {
        self.found.get(name).cloned().unwrap_or(Ok(None))
    }
}
