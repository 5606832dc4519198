//! What the API knows about one route.

use csv_api_client::model::Role;
use utoipa::openapi::path::Parameter;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Route {
    /// Method and path, such as `GET /v1/nodes`.
    pub(crate) at: &'static str,
    /// `None` lets everybody in.
    pub(crate) needs: Option<Role>,
    pub(crate) is_audited: bool,
    pub(crate) summary: &'static str,
    /// The query parameters that its handler reads.
    pub(crate) query: fn() -> Vec<Parameter>,
    /// It can start a task.
    pub(crate) has_task: bool,
    /// It only tells callers who they are, so their role is not lowered without quorum.
    pub(crate) shows_role: bool,
}
