//! `bazaar account`: shows what an account owns and has on hold.

use anyhow::Result;
use bazaar_protocol::api::baskets::{AccountView, PositionView};
use bazaar_shop::AccountId;

use crate::{
    api::frontend::explained,
    context::Context,
    output::{Report, table},
};

pub const EXAMPLES: &str = "\
Examples:
  bazaar account ann
  bazaar account ann --output json

QUANTITY is what the account has bought, minus what it has sold or returned. HELD is what its open holds have reserved.";

impl Report for AccountView {
    fn to_text(&self, colour: bool) -> String {
        let mut rows = table(&["NAME", "QUANTITY", "HELD"], colour);
        for PositionView { name, quantity, held } in &self.positions {
            rows.add_row([name.to_string(), quantity.to_string(), held.to_string()]);
        }
        if rows.is_empty() { format!("account {} has no positions", self.id) } else { rows.trim_fmt() }
    }
}

/// Runs `bazaar account`.
pub async fn run(context: &Context, id: &AccountId) -> Result<()> {
    let account = context.wait_for(context.frontend.list_positions(id, None).all()).await;
    let account = account.map(|positions| AccountView { id: id.clone(), positions });
    context.printer.print(&account.map_err(|failure| explained(&context.frontend, &failure))?);
    Ok(())
}
