//! Checks that many routes with `when` on one path cost little more than one.
//!
//! Each body has about 65 kB of short siblings of the fields that the routes read, which is the
//! most work for a parser. It has no key and matches no route, so every condition is evaluated.

use crate::{Result, callgrind::Runner, workload::Workload};

const MANY_ROUTES: usize = 30;
/// The most that [`MANY_ROUTES`] may cost, relative to one route.
const MAX_RATIO: f64 = 2.0;

const BODY_BYTES: usize = 65_000;

/// The path of the routes.
const PATH: &str = "/api";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Xml,
    Json,
    Form,
}

impl Format {
    pub(crate) const ALL: [Self; 3] = [Self::Xml, Self::Json, Self::Form];

    /// Returns the name of the comparison, which filters on the command line match.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Xml => "when, xml",
            Self::Json => "when, json",
            Self::Form => "when, form",
        }
    }

    /// Returns the TOML of `count` routes, each of which reads another field.
    pub(crate) fn routes(self, count: usize) -> String {
        let prefix = match self {
            Self::Xml => "xml:/Envelope/Body/",
            Self::Json => "json:/params/",
            Self::Form => "form:",
        };
        let route = |number| {
            format!(
                "[[route]]\nname = 'op{number}'\npath = '{PATH}'\n\
                 when = ['{prefix}Op{number:02}']\n"
            )
        };
        (0..count).map(route).collect::<Vec<_>>().concat()
    }

    /// Returns a request whose field names are as long as those that the routes read.
    pub(crate) fn request(self) -> String {
        let fill = |item: &str| item.repeat(BODY_BYTES / item.len());
        let (content_type, body) = match self {
            Self::Xml => (
                "text/xml",
                format!("<Envelope><Body>{}</Body></Envelope>", fill("<Op99/>")),
            ),
            Self::Json => (
                "application/json",
                format!(r#"{{"params":{{{}"last":1}}}}"#, fill(r#""Op99":1,"#)),
            ),
            Self::Form => ("application/x-www-form-urlencoded", fill("Op99=1&")),
        };

        format!(
            "POST {PATH} HTTP/1.1\r\nHost: api.example.com\r\nContent-Type: {content_type}\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }
}

/// Measures one route and many, prints the result, and returns whether the ratio is acceptable.
pub(crate) fn compare(runner: &Runner<'_>, format: Format) -> Result<bool> {
    let one = runner.count(Workload::routed(format, 1))?;
    let many = runner.count(Workload::routed(format, MANY_ROUTES))?;

    let ratio = many as f64 / one as f64;
    let is_acceptable = ratio <= MAX_RATIO;
    let note = if is_acceptable { "" } else { "  REGRESSION" };
    println!(
        "{:12} 1 route {one:>9}, {MANY_ROUTES} routes {many:>9}: {ratio:.2} times (at most \
         {MAX_RATIO}){note}",
        format.name()
    );
    Ok(is_acceptable)
}
