//! Serves the dashboard: three files that are built from `dashboard/`, and embedded in the binary.

use axum::http::header;
use axum::response::{IntoResponse, Response};

/// Content security policy: the page may load only its own files and contact only this node. So
/// even an unescaped name or value could neither run code nor leak data.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' data:; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'";

pub(super) async fn index() -> Response {
    file("text/html; charset=utf-8", include_str!("../../dashboard/dist/index.html"))
}

pub(super) async fn script() -> Response {
    file("text/javascript; charset=utf-8", include_str!("../../dashboard/dist/dashboard.js"))
}

pub(super) async fn style() -> Response {
    file("text/css; charset=utf-8", include_str!("../../dashboard/dist/dashboard.css"))
}

fn file(kind: &'static str, content: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // Without `no-cache`, a browser could keep using the old page after an upgrade.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, content).into_response()
}
