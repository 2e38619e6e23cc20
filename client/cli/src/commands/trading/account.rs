//! `bazaar account`: shows what an account owns and has on hold.

use anyhow::Result;
use bazaar_shop::AccountId;
use serde_json::json;

use super::paged::{self, Ending};
use crate::context::Context;

pub const EXAMPLES: &str = "\
Examples:
  bazaar account ann
  bazaar account ann --output json

QUANTITY is what the account has bought, minus what it has sold or returned. HELD is what its open holds have reserved.";

/// Runs `bazaar account`.
pub async fn run(context: &Context, id: &AccountId) -> Result<()> {
    let ending = Ending {
        if_empty: &format!("account {id} has no positions"),
        fields: &|_| json!({"id": id}),
        advice: &|_| "run the command again".into(),
    };
    paged::print(context, context.frontend.list_positions(id, None), None, ending).await
}
