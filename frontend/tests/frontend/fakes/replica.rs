//! The routes of a fake order replica.

use super::*;

type Replica = (ReplicaId, Arc<Shared>);

pub(super) fn routes(id: ReplicaId, shared: Arc<Shared>) -> Router {
    Router::new().route(ClientHello::PATH, get(connect_replica)).route("/health", get(health)).with_state((id, shared))
}

/// For the dashboard.
async fn health(State((id, shared)): State<Replica>) -> axum::Json<Data<Health>> {
    let world = shared.world();
    let StatusReport { role, leader, term, ready, quorum_ack_age_ms, .. } = world.report(id);
    let position = Some(world.log_index);
    let health = Health {
        leader,
        term,
        ready,
        quorum_ack_age_ms,
        last_log_index: position,
        committed: position,
        applied: position,
        orders: world.orders.len() as u64,
        cluster_id: Some(world.cluster_id.parse().unwrap()),
        ..Health::new(id, role)
    };
    axum::Json(Data { data: health })
}

async fn connect_replica(State((id, shared)): State<Replica>, request: Request) -> Result<Response, ApiFailure> {
    if shared.world().hidden.contains(&id) {
        return Err(ApiFailure::new(ErrorKind::Overloaded, "hidden"));
    }
    let cluster = shared.world().cluster_id.parse().unwrap();
    let hello = Hello::<ClientHello>::of(&request, Identity::Replica(id), &cluster)?;
    assert!(hello.details.wants_status || hello.cluster.is_some(), "a link for queries must name its cluster");
    let (response, mut link) = hello.accept(&cluster);
    let closing = shared.world().links.clone();
    tokio::spawn(closing.run_until_cancelled_owned(async move {
        while let Some((message, _)) = link.receive().await {
            let mut world = shared.world();
            match message {
                _ if world.cluster_id != *cluster || world.hidden.contains(&id) => return,
                ToReplica::CheckHealth { .. } => link.send(&Extensible(world.report(id)), None),
                ToReplica::Submit(..) if !hello.details.wants_status => panic!("a trade on the link for queries"),
                ToReplica::Read(..) if hello.details.wants_status => panic!("a query on the link for trades"),
                ToReplica::Submit(..) if std::mem::take(&mut world.hangs_up) => return,
                ToReplica::Submit(operations, caller) => {
                    link.reply(caller, &world.submit(id, &operations).map_err(Into::into))
                }
                ToReplica::Read(queries, caller) => {
                    let sender = link.sender();
                    let results = world.reads(id, &queries).map_err(Into::into);
                    let reply = move || sender.reply(caller, &results);
                    if world.delays_reply.take_if(|delays| delays(&queries)).is_some() {
                        world.delayed_reply = Some(Box::new(reply));
                    } else {
                        reply();
                    }
                }
                ToReplica::Lead | ToReplica::Found { .. } => {}
                ToReplica::Leave => return world.left_replicas.push(id),
            }
        }
    }));
    Ok(response)
}
