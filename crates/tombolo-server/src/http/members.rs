//! HTTP handler that lets an operator forget a member that will not return.

use super::params::Call;
use super::response::{self, Answer};
use super::view::NameQuery;
use crate::operate::OperationError;

pub(super) async fn forget(Call(caller, query): Call<NameQuery>) -> Answer {
    caller.node().admin().forget(&query.name).map_err(OperationError::from)?;
    Ok(response::field("forgotten", query.name))
}
