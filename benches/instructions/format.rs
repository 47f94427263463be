//! The body formats that routes read with `when`, with the routes and the request for each.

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
