//! A stage with `cells: all` is deployed to one cell after the other.

use posthorn_chaos::cells::{CellSettings, Cells, Distance};
use posthorn_chaos::cluster::Cluster;
use posthorn_chaos::deployments::{Deployer, deployer_principal};
use posthorn_chaos::eventually;

use super::{api, news, post};

#[tokio::test(flavor = "multi_thread")]
async fn a_cell_catches_up_when_it_gets_the_stage_and_keeps_nothing_after_its_removal() {
    let describe = || Cluster::of(1).apis("deployed_apis: { chat: {} }\n");
    let mut cells = Cells::prepare(2, Distance::Near, describe).await;
    for cell in 0..2 {
        let settings = CellSettings { principals: deployer_principal(), ..cells.settings(cell) };
        cells.configure(cell, &settings);
    }
    cells.bring_up(&[0, 1]).await;
    cells.await_links().await;
    let deployers = [Deployer::at(&cells[0], 0).await, Deployer::at(&cells[1], 0).await];
    let chat = api("hello", "stages: { prod: { cells: all, history: [{ groups: news }] } }");
    let publish = async || post(&cells[0], "/chat/prod/@groups/news", "text").await;
    deployers[0].deploy("chat", &chat).await;
    publish().await;
    publish().await;
    deployers[1].deploy("chat", &chat).await;
    eventually("both messages", || async { (news(&cells[1]).await.len() == 2).then_some(()) })
        .await;

    deployers[1].remove("chat", "prod").await.unwrap();
    publish().await;
    deployers[0].remove("chat", "prod").await.unwrap();
    deployers[1].deploy("chat", &chat).await;
    assert_eq!(news(&cells[1]).await.len(), 0);
}
