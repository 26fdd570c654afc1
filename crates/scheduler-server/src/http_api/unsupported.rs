//! Responses to unknown routes and wrong methods, with the alternative for each of PD's routes.
//!
//! The status matters as much as the message. TiDB's DDL takes 404 for success, and PD's client
//! retries every error except 400, 403 and 404. An unknown route of PD therefore returns 404 to a
//! read, and 400 to a change.

use axum::{
    Router,
    http::{Method, StatusCode, Uri},
    response::Response,
    routing::any,
};
use rpc::net::unsupported::{self, SEE_METHODS, SEE_ROUTES, USE_PROFILER};

use super::boxed;

/// Makes `router` explain the requests that it does not support. Add all routes before this call.
pub(crate) fn explain_unsupported(router: Router) -> Router {
    router
        .method_not_allowed_fallback(boxed(wrong_method))
        // Without this route, `records` would be parsed as a region ID.
        .route("/pd/api/v1/operators/records", any(boxed(unknown_route)))
        .fallback(boxed(unknown_route))
}

pub(super) async fn wrong_method(method: Method, uri: Uri) -> Response {
    let alternative = alternative(&pd_route(&uri)).unwrap_or(SEE_METHODS);
    unsupported::response(StatusCode::METHOD_NOT_ALLOWED, &method, uri.path(), alternative)
}

pub(super) async fn unknown_route(method: Method, uri: Uri) -> Response {
    let route = pd_route(&uri);
    let status = match route[..] {
        [] => StatusCode::NOT_FOUND,
        // Affinity is only a hint, so TiDB may take this for success. An error would cancel
        // TRUNCATE PARTITION in its last step, after the old partition has become inaccessible.
        ["affinity-groups", ..] => {
            if method == Method::POST && uri.query().is_none() {
                tracing::warn!("ignoring a table's AFFINITY, which is not supported by tinykv");
            }
            StatusCode::NOT_FOUND
        }
        // This is also a hint that TiDB sends during DDL.
        ["regions", "accelerate-schedule", ..] => StatusCode::NOT_FOUND,
        // TiDB lists its distribution jobs here, and correctly takes 404 for an empty list.
        ["scheduler-config", "balance-range-scheduler", "list"] => StatusCode::NOT_FOUND,
        // pd-ctl would replace the message of a 404 with "scheduler not found".
        ["scheduler-config", ..] => StatusCode::BAD_REQUEST,
        _ if method.is_safe() => StatusCode::NOT_FOUND,
        _ => StatusCode::BAD_REQUEST,
    };

    unsupported::response(status, &method, uri.path(), alternative(&route).unwrap_or(SEE_ROUTES))
}

/// Returns the path segments after `/pd/api/VERSION`, or none for any other path.
fn pd_route(uri: &Uri) -> Vec<&str> {
    let path = uri.path().strip_prefix("/pd/api/").unwrap_or_default();
    path.split('/').skip(1).collect()
}

/// Returns what to do instead of calling one of PD's routes.
fn alternative(route: &[&str]) -> Option<&'static str> {
    Some(match route {
        // RESTORE and Lightning's global pause first fail here if they do not identify themselves.
        ["schedulers", _] => {
            "the balancers are built in: pause one by setting its schedule limit to 0, use `tinykv \
             backup` and `tinykv restore` instead of BR, or set Lightning's \
             tikv-importer.pause-pd-scheduler-scope to \"table\""
        }
        ["schedulers" | "scheduler-config" | "checker", ..] => {
            "the balancers are built in: move or scatter regions with `tinykv operators`, or pause \
             a balancer by setting its schedule limit to 0"
        }
        ["affinity-groups", ..] | ["regions", "scatter" | "split" | "accelerate-schedule", ..] => {
            "place regions with `tinykv operators`"
        }
        ["operators", "records"] => "use `tinykv operators show` or the dashboard's events",

        ["store", _, "weight"] => "all stores have weight 1; move regions with `tinykv operators`",
        ["store", _, "limit"] | ["stores", "limit", ..] => {
            "set schedule.region-schedule-limit or schedule.replica-schedule-limit"
        }

        ["hotspot", "regions", "history"] | ["hotspot", "buckets"] | ["regions", "cpu"] => {
            "use `tinykv regions --hot` or the dashboard's heatmap"
        }

        ["ms", ..] => "there are no microservices; use `tinykv scheduler members`",
        ["config", "cluster-version"] => "use `tinykv level`",
        ["admin", "reset-ts" | "base-alloc-id" | "cluster", ..] => {
            "use `tinykv restore` or `tinykv recover`"
        }
        ["debug", ..] => USE_PROFILER,
        _ => return None,
    })
}
