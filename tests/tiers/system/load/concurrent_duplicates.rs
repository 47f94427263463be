//! Concurrent duplicates spread over two instances that share one Redis.

use std::sync::Arc;

use crate::support::{
    client::{Client, Req, parallel},
    http1::DEADLINE,
    proxy::Proxy,
    redis::RedisServer,
    sync::Watched,
    upstream::Upstream,
};

/// Sends 200 rounds of 50 identical requests to two instances that share one Redis. The upstream
/// responds only after 49 have been rejected, which proves that all 50 overlapped.
#[test]
fn duplicates_across_two_instances_execute_once() {
    const ROUNDS: usize = 200;
    const CLIENTS: usize = 50;
    let redis = RedisServer::start();
    let (upstream, latch) = Upstream::with_latch();
    let proxies = [0, 1].map(|_| Proxy::builder(&upstream).store(&redis.url()).start());

    /// Counts of executed and rejected requests.
    type Round = (usize, usize);
    let rounds: Arc<Vec<Watched<Round>>> =
        Arc::new((0..ROUNDS).map(|_| Watched::default()).collect());
    let replays = parallel(CLIENTS + 1, |index| {
        if index == CLIENTS {
            for (number, round) in rounds.iter().enumerate() {
                let rejected = round.wait_for(DEADLINE, |(_, rejected)| {
                    (*rejected == CLIENTS - 1).then_some(())
                });
                if rejected.is_none() {
                    latch.open();
                    panic!("round {number}: {:?} (executed, rejected)", *round.lock());
                }
                latch.release_one();
            }
            return 0;
        }
        let mut client = Client::connect(proxies[index % 2].address());
        let mut replays = 0;
        for (number, round) in rounds.iter().enumerate() {
            let request = Req::pay(&format!("round-{number}"));
            let response = client.expect_usable(&request);
            match response.status {
                201 => {
                    response.assert_executed(201);
                    round.update(|(executed, _)| *executed += 1);
                }
                409 => {
                    response.assert_problem(409, "in-progress", "in-progress");
                    round.update(|(_, rejected)| *rejected += 1);
                }
                other => panic!("round {number}: {other}"),
            }
            // Wait for all clients before starting the next round.
            round
                .wait_for(DEADLINE, |&mut (executed, rejected)| {
                    (executed + rejected == CLIENTS).then_some(())
                })
                .unwrap();
            if index == number % CLIENTS {
                client.expect_usable(&request).assert_replayed(201);
                replays += 1;
            }
        }
        replays
    });
    assert_eq!(replays.iter().sum::<usize>(), ROUNDS);

    for round in rounds.iter() {
        assert_eq!(*round.lock(), (1, CLIENTS - 1));
    }
    assert_eq!(upstream.executions_total(), ROUNDS);
    for number in 0..ROUNDS {
        assert_eq!(upstream.executions(&format!("round-{number}")), 1);
    }
}
