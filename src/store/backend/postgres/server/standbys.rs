//! The setting `synchronous_standby_names`, which lists the standbys that commits wait for.

/// The parsed `synchronous_standby_names`.
pub(super) struct SynchronousStandbys<'a> {
    /// How many of them must confirm a commit.
    pub(super) required: usize,
    /// Their names, separated by commas. The name `*` matches any standby.
    names: &'a str,
}

impl<'a> SynchronousStandbys<'a> {
    /// Parses the setting, or returns `None` if that fails. Its syntax is either
    /// `[FIRST | ANY] COUNT (NAME, …)` or `NAME, …`, and a name may be quoted.
    pub(super) fn parse(setting: &'a str) -> Option<Self> {
        // A parenthesis after a quotation mark is part of a name.
        if let Some((prefix, rest)) = setting.split_once('(')
            && !prefix.contains('"')
        {
            let count = prefix.split_whitespace().last()?;
            return Some(Self {
                required: count.parse().ok()?,
                names: rest.trim().strip_suffix(')')?,
            });
        }

        // A plain list requires one of its standbys, and an empty setting requires none.
        let required = if setting.trim().is_empty() { 0 } else { 1 };
        Some(Self {
            required,
            names: setting,
        })
    }

    pub(super) fn includes(&self, subscriber: &str) -> bool {
        // The code below splits at commas and strips quotes, so it would never find a name that
        // contains either. Such a name is assumed to be listed, so that a connected standby is not
        // reported as missing.
        if subscriber.contains([',', '"']) {
            return true;
        }

        self.names
            .split(',')
            .map(|name| name.trim().trim_matches('"'))
            .any(|name| name == "*" || name.eq_ignore_ascii_case(subscriber))
    }
}
