//! Shows a request's path without what `${…}` has put in its route's `path`.

use std::sync::LazyLock;

use regex::{Captures, Regex};

use super::{Case, PathTemplate, Segment, split_segments};
use crate::routes::path::{canonical, canonical_with_encoded_slashes, fold_case};

/// A `${…}` reference, or a parameter, in a template as the file has it.
static BRACES: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\$\{[^}]*\}|\{(?<name>[^}]*)\}").expect("invariant: the pattern is valid")
});

impl PathTemplate {
    /// Returns the template as the file has it, with the parameters of `path`, as in
    /// `/pay/${TOKEN}/42`. Returns `None` if it has no reference, or if `path` does not match.
    pub(in crate::routes) fn conceal_match(&self, path: &str) -> Option<String> {
        let written = self.written.as_deref()?;

        let readings = [
            canonical_with_encoded_slashes(path),
            Some(canonical(path).into_owned()),
        ];
        let mut readings = readings.into_iter().flatten();
        let matching = readings.find(|path| self.matches(&fold_case(path), Case::Ignored))?;
        Some(self.fill(written, &matching))
    }

    /// Like [`Self::conceal_match`], for the path in a record of this template's route. That path
    /// may be shortened, may have an earlier value of a reference, or may be concealed already.
    pub(in crate::routes) fn conceal_recorded(&self, path: &str) -> Option<String> {
        let written = self.written.as_deref()?;

        self.conceal_match(path).or_else(|| {
            let is_concealed = path.contains("${");
            (!is_concealed).then(|| self.fill(written, &canonical(path)))
        })
    }

    /// Replaces the parameters in `written` with the segments at their positions in `path`.
    fn fill(&self, written: &str, path: &str) -> String {
        // In a path of another length, a secret may be at the position of a parameter.
        let segments: Vec<&str> = split_segments(path).collect();
        let Some((fixed, rest)) = segments
            .split_at_checked(self.segments.len())
            .filter(|(_, rest)| self.has_rest || rest.is_empty())
        else {
            return written.to_owned();
        };

        let mut values = Vec::new();
        for (segment, text) in self.segments.iter().zip(fixed) {
            if let Segment::Parameter(parameter) = segment
                && let Some(value) = parameter.value_in(text)
            {
                values.push((parameter.name.as_str(), value));
            }
        }
        if self.has_rest {
            values.push(("*", rest.join("/")));
        }

        let filled = BRACES.replace_all(written, |found: &Captures<'_>| {
            let name = found.name("name").map_or("", |name| name.as_str());
            let name = if name.starts_with('*') { "*" } else { name };
            match values.iter().position(|(known, _)| *known == name) {
                Some(index) => values.remove(index).1,
                None => found[0].to_owned(),
            }
        });

        // The remaining parameters are within a reference, but they still identify the operation.
        let mut shown = filled.into_owned();
        for (_, value) in values.iter().filter(|(_, value)| !value.is_empty()) {
            shown += &format!(" ({value})");
        }
        shown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recorded_path_keeps_its_parameters_and_loses_the_expanded_values() {
        for (written, source, path, expected) in [
            ("/${V}", "/1", "/1", "/${V}"),
            ("/${V}/{id}", "/s/{id}", "//%53;v=1/s/", "/${V}/s"),
            ("/${V}/{id}", "/s/{id}", "/s/a%2Fb", "/${V}/a/b"),
            ("/${id}/{id}", "/s/{id}", "/old/7", "/${id}/7"),
            ("/${V}/{id}", "/s/{id}", "/an/old/7", "/${V}/{id}"),
            ("/{id}.${V}", "/{id}.s", "/7.s", "/7.${V}"),
            ("/{id}.${V}", "/{id}.s", "/7.old", "/{id}.${V}"),
            ("${file:/a}/{*r}", "/s/t/{*r}", "/s/t/1/2", "${file:/a}/1/2"),
            ("${P}", "/s/{id}/{*r}", "/s/7", "${P} (7)"),
        ] {
            let template = PathTemplate::parse(source).unwrap();
            let template = template.written_as(Some(written.to_owned()));

            assert_eq!(template.conceal_recorded(path).unwrap(), expected);
            assert_eq!(template.conceal_recorded(expected), None);
        }
    }
}
