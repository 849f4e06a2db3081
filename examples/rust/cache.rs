//! Reads configuration from memory, while a watch keeps it current.

#![expect(clippy::print_stdout, reason = "an example")]

use sinew_client::{Client, Error};

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn main() -> Result<(), Error> {
    let db = Client::from_env().await?;
    let config = db.cache("config/").await?;
    let revision = db.put("config/color", "blue").await?;
    config.wait_for(revision).await?;
    let color = config.get("config/color").unwrap_or_default();
    println!("the color is {}, as of at most {:.0?} ago", color.escape_ascii(), config.age());
    Ok(())
}
