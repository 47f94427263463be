// How a customer uses each application. An order is a purchase, a bill or an issue, and carries a name.
//
// - `logIn(page, user)` starts a session for `alice` or `bob`, and `logOut(page)` ends it.
// - `open(page)` goes to the order's form, and `fill(page, name)` fills it in, up to the last click, on `button`.
// - `mistype(page)` fills it in with a mistake, for which the application's answer shows `complaint`.
// - A page confirms an order if its URL matches `confirmation` and it shows the order's name.
// - `refusal` matches the page for a form whose session or basket is gone. `otherPage` is any page of the session.
// - With `blocksSecondClick`, the application's own script lets a page submit its form only once.
// - With `ordersAreIdentical`, all orders of a session are the same request with the same cookie.

const oscar = {
  button: "#place-order, #new_shipping_address button[type=submit]",
  complaint: "We found some errors",
  confirmation: /\/checkout\/thank-you\/$/,
  refusal: /You need to add some items/,
  otherPage: "/basket/",
  blocksSecondClick: true,

  async logIn(page, user) {
    // Bob orders as a guest.
    if (user === "bob") return;

    await page.goto("/accounts/login/");
    await page.fill("#id_login-username", "alice@example.com");
    await page.fill("#id_login-password", "password");
    await follow(page, "[name=login_submit]");
  },

  logOut: (page) => page.goto("/accounts/logout/"),

  async open(page) {
    await page.goto("/catalogue/book_1/");
    await follow(page, "#add_to_basket_form button");

    await page.goto("/checkout/");
    if (page.url().endsWith("/checkout/")) {
      await page.fill("#id_username", "bob@example.com");
      await follow(page, "form:has(#id_username) button[type=submit]");
    }
  },

  async fill(page, name) {
    // The last step has no fields, so a customer who goes Back must check out again to order something else.
    if (!page.url().endsWith("/shipping-address/")) await this.open(page);

    await this.fillAddress(page, { postcode: "10115", notes: name });
    await follow(page, this.button);
    await follow(page, "#view_preview");
  },

  mistype: (page) => oscar.fillAddress(page, { postcode: "1o115" }),

  async fillAddress(page, fields) {
    const address = { first_name: "A", last_name: "Customer", line1: "1 High Street", line4: "Berlin", ...fields };
    for (const [field, value] of Object.entries(address)) await page.fill(`#id_${field}`, value);
  },
};

const ihatemoney = {
  button: ".actions #submit",
  complaint: "This field is required",
  confirmation: /\/demo\/$/,
  refusal: /CSRF Token:/,
  otherPage: "/demo/",

  async logIn(page) {
    // This page creates the demonstration project, whose members share one password.
    await page.goto("/demo");

    await page.goto("/authenticate?project_id=demo");
    await page.fill("#password", "demo");
    await follow(page, "form:has(#password) :is(button, [type=submit])");
  },

  async logOut(page) {
    await page.goto("/demo/");
    await page.click(".dropdown:has(form[action='/exit']) .dropdown-toggle");
    await follow(page, "form[action='/exit'] [type=submit]");
  },

  open: (page) => page.goto("/demo/add"),

  async fill(page, name, amount = "12") {
    await page.fill("#what", name);
    await page.selectOption("#payer", "Alice");
    await page.fill("#amount", amount);
  },

  mistype: (page) => ihatemoney.fill(page, "typo", "1z"),
};

const redmine = {
  button: "#issue-form [name=commit]",
  complaint: "Estimated time is invalid",
  confirmation: /\/issues\/\d+$/,
  refusal: /Invalid form authenticity token/,
  otherPage: "/projects",
  blocksSecondClick: true,

  async logIn(page, user) {
    const number = user === "alice" ? "0" : "1";
    await page.goto("/login");
    await page.fill("#username", `client${number}`);
    await page.fill("#password", number.padStart(40, "0"));
    await follow(page, "#login-submit");
  },

  async logOut(page) {
    await page.goto("/");
    await follow(page, "a.logout");
  },

  open: (page) => page.goto("/projects/shop/issues/new"),

  async fill(page, name, hours = "12") {
    await page.fill("#issue_subject", name);
    await page.fill("#issue_estimated_hours", hours);
  },

  mistype: (page) => redmine.fill(page, "typo", "1z"),
};

const laravel = {
  button: "button",
  complaint: "validation.digits",
  confirmation: /\/orders\/\d+$/,
  refusal: /Page Expired/i,
  otherPage: "/checkout",

  logIn: (page, username) => laravel.post(page, "/login", { username, password: "password" }),
  logOut: (page) => laravel.post(page, "/logout", {}),
  open: (page) => page.goto("/checkout"),

  async fill(page, name, postcode = "10115") {
    await page.fill("[name=item]", name);
    await page.fill("[name=postcode]", postcode);
  },

  mistype: (page) => laravel.fill(page, "typo", "1o115"),

  /** Sends a request as a page's script would, because this shop has no login form. */
  async post(page, path, form) {
    await page.goto("/login");
    const token = (await page.context().cookies()).find(({ name }) => name === "XSRF-TOKEN");
    const headers = { "X-XSRF-TOKEN": decodeURIComponent(token.value) };
    await page.request.post(path, { form, headers, failOnStatusCode: true });
  },
};

const php = {
  button: "button",
  complaint: "The postcode is invalid",
  confirmation: /main_page=checkout_success/,
  refusal: /Your basket is empty/,
  otherPage: "/index.php?main_page=basket",
  ordersAreIdentical: true,

  // Every customer is a guest, whose first page starts the session.
  logIn: (page) => php.open(page),
  logOut: (page) => page.goto("/index.php?main_page=logoff"),
  open: (page) => page.goto("/index.php?main_page=basket"),

  async fill(page, name) {
    // The last step has no fields, so a customer who goes Back must return to the basket to order something else.
    if (!page.url().endsWith("=basket")) await this.open(page);

    await this.fillBasket(page, name, "10115");
    await follow(page, this.button);
  },

  mistype: (page) => php.fillBasket(page, "typo", "1o115"),

  async fillBasket(page, name, postcode) {
    await page.fill("[name=item]", name);
    await page.fill("[name=postcode]", postcode);
  },
};

/** Clicks a link or a button, and waits for the next page. */
const follow = (page, selector) => Promise.all([page.waitForEvent("load"), page.click(selector)]);

module.exports = { oscar, ihatemoney, redmine, laravel, php };
