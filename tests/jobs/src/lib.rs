//! Six common jobs. `tests/contracts/guides.rs` limits the lines and type names between each `// job:` and `// end`, and checks
//! that the crate's front page, whose doc tests run, shows the same code.

#![deny(warnings)]

use highwater::{Client, Credit, Delivery, Record, Result, TopicName};

const ORDERS: TopicName = TopicName::from_static("orders");

async fn bill(order: &Delivery) -> Result<()> {
    println!("{}", order.text()?);
    Ok(())
}

pub async fn connect() -> Result<Client> {
    // job: connect
    let client = highwater::connect("localhost").await?;
    // end
    Ok(client)
}

pub async fn produce(client: Client) -> Result<()> {
    // job: produce
    const ORDERS: TopicName = TopicName::from_static("orders");
    let order = Record::new(ORDERS, "2 apples").key("ada").header("source", "shop");
    println!("{:?}", client.publish(order).await?.offset);
    // end
    Ok(())
}

pub async fn group(client: Client) -> Result<()> {
    // job: group
    let mut orders = client.consumer().join("billing".parse()?, [ORDERS]).await?;
    loop {
        let batch = orders.batch().await?;
        for order in &batch {
            bill(order).await?;
        }
        batch.commit().await?;
    }
    // end
}

pub async fn push(client: Client) -> Result<()> {
    // job: push
    let orders = client.consumer().join("billing".parse()?, [ORDERS]).await?;
    orders.process(Credit::records(10), async |order| Ok(bill(&order).await?)).await?;
    // end
    Ok(())
}

#[cfg(feature = "embed")]
pub async fn embed_one_node() -> Result<(highwater::node::Node, Client)> {
    use highwater::node::Node;

    // job: embed one node
    let node = Node::open("data").await?;
    let client = node.client();
    // end
    Ok((node, client))
}

#[cfg(feature = "embed")]
pub async fn embed_three_nodes() -> Result<(highwater::embed::LocalCluster, Client)> {
    use highwater::embed::LocalCluster;

    // job: embed three nodes
    let cluster = LocalCluster::open("data", 3).await?;
    let client = cluster.client().await?;
    // end
    Ok((cluster, client))
}

#[cfg(feature = "testing")]
pub fn test() -> Result<()> {
    use highwater::{NewTopic, testing::TestCluster};

    // job: test
    TestCluster::builder().nodes(3).run(async |cluster| {
        let client = cluster.client().await;
        client.admin().ensure_topic(NewTopic::new(ORDERS)).await?;
        client.publish(Record::new(ORDERS, "2 apples")).await?;
        cluster.lose_power(cluster.leader(&ORDERS, 0).await);
        let mut orders = client.consumer().join("billing".parse()?, [ORDERS]).await?;
        assert_eq!(orders.recv().await?.text()?, "2 apples");
        Ok(())
    })
    // end
}
