//! Sends a copy of a customer's form to Laravel, without their session cookie. No file of the guide
//! may answer it with their session.

use super::Site;
use crate::support::{
    client::{Req, Response},
    forms_guide,
    proxy::Proxy,
    repo::read_repo_file,
};

/// Laravel behind oncegate, with a customer who is logged in and has the form open.
struct Checkout {
    site: Site,
    proxy: Proxy,
    cookies: String,
    /// The filled-in form, without cookies.
    form: Req,
}

fn post(path: &str, fields: &str) -> Req {
    Req::new("POST", path)
        .header("Content-Type", "application/x-www-form-urlencoded")
        .body(fields)
}

/// Returns the `Cookie` header that a browser sends after `response`.
fn cookies_from(response: &Response) -> String {
    let headers = response.headers("Set-Cookie").into_iter();
    let cookies = headers.map(|header| header.split(';').next().unwrap());
    Vec::from_iter(cookies).join("; ")
}

impl Checkout {
    fn open(file: &str) -> Self {
        let site = Site::laravel();
        let proxy = Proxy::with_printed_file(&site.url, &site.adapt(file));

        // The shop has no login form, so this logs in as a page's script would.
        let guest = cookies_from(&proxy.send(&Req::get("/login")));
        let (_, token) = guest.split_once("XSRF-TOKEN=").unwrap();
        let token = token.split(';').next().unwrap().replace("%3D", "=");
        let login = post("/login", "username=alice&password=password")
            .header("Cookie", &guest)
            .header("X-XSRF-TOKEN", &token);
        let cookies = cookies_from(&proxy.send(&login));

        let page = proxy.send(&Req::get("/checkout").header("Cookie", &cookies));
        let html = page.text();
        let (_, token) = html.split_once(r#"name="_token" value=""#).unwrap();
        let (token, _) = token.split_once('"').unwrap();
        let fields = format!("_token={token}&submission_id=1&item=book&postcode=10115");

        Self {
            site,
            proxy,
            cookies: cookies_from(&page),
            form: post("/checkout", &fields),
        }
    }

    fn submit(&self, cookies: &str) -> Response {
        self.proxy
            .send(&self.form.clone().header("Cookie", cookies))
    }

    fn is_logged_in(&self, cookies: &str) -> bool {
        let account = Req::get("/me").header("Cookie", cookies);
        self.proxy.send(&account).status == 200
    }

    /// Orders, and returns whether a copy of the form then gets the session. One copy has no
    /// cookie, and one has only the CSRF cookie.
    fn copy_gets_the_session(&self) -> bool {
        self.submit(&self.cookies).assert_executed(302);

        let mut cookies = self.cookies.split("; ");
        let csrf_cookie = cookies.find(|cookie| cookie.starts_with("XSRF-TOKEN="));
        let copies = [
            self.proxy.send(&self.form),
            self.submit(csrf_cookie.unwrap()),
        ];

        assert_eq!((self.site.read_orders)(), ["book"]);
        let mut received = copies.iter().map(cookies_from);
        received.any(|cookies| self.is_logged_in(&cookies))
    }
}

fn laravel_file() -> String {
    forms_guide::with_laravel_settings(&forms_guide::enforcing_file())
}

#[test]
fn no_file_gives_the_session_to_a_copy_of_the_form() {
    let file = forms_guide::enforcing_file();

    for file in [
        laravel_file(),
        forms_guide::with_optional_step(&file),
        read_repo_file("docs/examples/hidden-field.toml"),
        file,
    ] {
        assert!(!Checkout::open(&file).copy_gets_the_session(), "{file}");
    }
}

/// This shows why the guide tells the reader to keep that line.
#[test]
fn laravel_settings_give_the_session_away_without_their_last_line() {
    let file = laravel_file().replace("keep_headers = []", "keep_headers = ['Set-Cookie']");

    assert!(Checkout::open(&file).copy_gets_the_session());
}

#[test]
fn laravel_settings_replay_no_cookie_and_leave_the_customer_logged_in() {
    let checkout = Checkout::open(&laravel_file());

    let first = checkout.submit(&checkout.cookies);
    first.assert_executed(302);
    let rewritten = cookies_from(&first);
    assert_ne!(rewritten, checkout.cookies);

    for cookies in [&checkout.cookies, &rewritten] {
        let replay = checkout.submit(cookies);
        replay.assert_replayed(302);

        assert_eq!(replay.header("Location"), first.header("Location"));
        assert!(!replay.has_header("Set-Cookie"));
        assert!(checkout.is_logged_in(cookies));
    }
    assert_eq!((checkout.site.read_orders)(), ["book"]);
}
