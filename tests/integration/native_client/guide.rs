//! Runs the examples of `docs/applications.md`, and checks that the guide shows exactly that code.

mod examples;

use futures_lite::future::block_on;
use quorate_client::AsyncClient;

use super::SingleNode;

#[test]
fn the_guide_shows_the_tested_code() {
    let guide = include_str!("../../../docs/applications.md");
    let blocks = guide.split("```rust\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    let shown_code = blocks.collect::<Vec<_>>().join("\n");

    let (_, tested_code) = include_str!("guide/examples.rs").split_once("\n\n").unwrap();
    assert_eq!(shown_code, tested_code);
}

#[test]
fn the_examples_of_the_guide_work() {
    let node = SingleNode::start();
    let mut client = examples::connect(&[&node.address().to_string()]).unwrap();

    assert_eq!(examples::increment(&mut client, b"visits"), Ok(1));
    assert_eq!(examples::increment(&mut client, b"visits"), Ok(2));

    let registration = examples::register(&mut client, "web-1", "10.0.0.1:80").unwrap();
    let mut registration = Some(registration);
    let mut sizes = Vec::new();
    let on_change = |services: &examples::Services| {
        sizes.push(services.len());
        registration.take().is_some()
    };
    examples::follow_services(&mut client, on_change).unwrap();
    assert_eq!(sizes, [1, 0]);

    assert_eq!(examples::write_report(&mut client), Ok(true));
    assert_eq!(client.get(b"report").unwrap().unwrap().value, b"done");

    let election = client.election(b"elections/scheduler").unwrap();
    let async_client = block_on(AsyncClient::connect(node.config())).unwrap();
    let work = async |token| {
        assert_eq!(election.leader().unwrap().unwrap().created, token);
        assert_eq!(examples::find_leader(&async_client).await.unwrap(), b"10.0.0.1:80");
    };
    block_on(examples::lead(&async_client, "10.0.0.1:80", work)).unwrap();
    assert_eq!(election.leader(), Ok(None));
}
