//! The example in the README. Run `scripts/dev`, then `cargo run --example quickstart`.

use atoll_client::{Client, Config, Event, RecordKind, Start, WatchOptions, Write};
use futures_util::TryStreamExt;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("ATOLL_ENDPOINT").unwrap_or("http://127.0.0.1:8101".into());
    let client = Client::new(endpoints.split(','), Config::default())?;
    let store = client.namespace("hardware");

    // Read your own write, even if the client fails over in between.
    store.write(Write::put("motto", "Nuts and bolts")).await?;
    let motto = store.get("motto").await?.ok_or("no motto")?;
    assert_eq!(motto.value, "Nuts and bolts");

    // Write only if the register has not changed since the read.
    let etag = motto.etag.ok_or("no entity tag")?;
    store.write(Write::put("motto", "Bolts").if_match(&etag)).await?;

    // Keys with the same {hash tag} can change atomically.
    let writes = [
        Write::set_fields("{ann}:cart", [("bolt", 12)]),
        Write::increment("{ann}:visits", 1),
    ];
    store.batch(&writes).await?;

    // Listings fetch pages on demand.
    let mut carts = store.keys(RecordKind::Maps, "");
    while let Some(cart) = carts.try_next().await? {
        let items: Vec<(String, u32)> = store.fields(&cart.key).try_collect().await?;
        println!("{}: {items:?}", cart.key);
    }

    // A watch resumes in another region after a failure.
    let mut events = store.watch(WatchOptions {
        start: Start::Snapshot,
        until_caught_up: true,
        ..WatchOptions::default()
    });
    while let Some(event) = events.try_next().await? {
        if let Event::Change(change) = event {
            println!("{} {} = {}", change.op, change.key, change.value);
        }
    }
    Ok(())
}
