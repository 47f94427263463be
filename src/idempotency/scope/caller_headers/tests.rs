//! Tests for the header name rule.

use super::*;

fn assert_kind(names: &str, kind: Option<Kind>) {
    for name in names.split_whitespace() {
        assert_eq!(classify(&name.parse().unwrap()), kind, "{name}");
    }
}

#[test]
fn tenant_headers_are_recognized() {
    let names = "Stripe-Account Stripe-Context X-Tenant X-Tenant-ID X_Tenant_Id TenantId Xero-Tenant-Id X-Scope-OrgID \
        OpenAI-Organization OpenAI-Project X-Goog-User-Project X-Shopify-Shop-Domain X-Workspace-Slug On-Behalf-Of \
        Sudo X-Auth-Request-User X-User-Email X-Client-Id X-Vault-Namespace X-Account-UUID X-Tenant-Key \
        X-Tenant-Identifier";
    assert_kind(names, Some(Kind::Tenant));
    assert_kind(&format!("{}-tenant", "x".repeat(200)), Some(Kind::Tenant));
}

#[test]
fn credential_headers_are_recognized() {
    let names = "Authorization Private-Token Job-Token X-Auth-Token Api-Key apikey X_API_Key X-Goog-Api-Key \
        X-Shopify-Access-Token X-Amz-Security-Token X-Session-Id X-Client-Secret PayPal-Auth-Assertion X-Auth-Email \
        X-Signature Stripe-Signature X-Hub-Signature-256 X-Shopify-Hmac-Sha256 API-Sign X-Sig X-WSSE";
    assert_kind(names, Some(Kind::Credential));
}

#[test]
fn per_request_headers_are_not_recognized() {
    let names = "X-Request-Id X-Request-UUID X-Correlation-Id X-Amzn-Trace-Id X-Cloud-Trace-Context X-CSRFToken \
        X-XSRF-TOKEN RequestVerificationToken X-Idempotency-Key X-Signature-Nonce webhook-id \
        webhook-timestamp X-GitHub-Delivery X-Stripe-Client-User-Agent X-Stripe-Client-Telemetry X-Goog-Api-Client \
        amz-sdk-request amz-sdk-invocation-id X-Amz-Date x-ms-client-request-id X-Stainless-Retry-Count DPoP \
        Sec-Fetch-User Sec-Fetch-Site X-Forwarded-For Proxy-Authorization X-Recaptcha-Token id -";
    assert_kind(names, None);
}

#[test]
fn reference_lists_every_word() {
    let page = include_str!("../../../../docs/reference/callers.md");
    for word in [CREDENTIAL_ENDINGS, CREDENTIAL_WORDS, TENANT_ENDINGS, QUALIFIERS, PER_REQUEST_WORDS].concat() {
        assert!(page.contains(&format!("`{word}`")), "{word}");
    }
}
