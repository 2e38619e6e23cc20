//! The routes of the fake catalog.

use super::*;

pub(super) fn routes(shared: Arc<Shared>) -> Router {
    Router::new()
        .route("/stocks", get(catalog_list))
        .route(CacheHello::PATH, get(connect))
        .route("/readyz", get(catalog_ready))
        .route("/frontends", get(catalog_frontends))
        .with_state(shared)
}

async fn catalog_ready(State(shared): State<Arc<Shared>>) -> Response {
    let world = shared.world();
    if world.catalog_is_current || world.catalog_says_ready {
        return "ready\n".into_response();
    }
    ApiFailure::new(ErrorKind::NoLeader, "no lease from an order leader").into_response()
}

async fn catalog_frontends(State(shared): State<Arc<Shared>>) -> axum::Json<Data<Vec<FrontendStatus>>> {
    axum::Json(Data { data: shared.world().frontends.clone() })
}

async fn catalog_list(
    State(shared): State<Arc<Shared>>,
    bazaar_runtime::Query(query): bazaar_runtime::Query<StockPageQuery>,
    uri: Uri,
    request_headers: HeaderMap,
) -> Result<Response, ApiFailure> {
    let mut world = shared.world();
    world.lists += 1;
    world.list_headers = request_headers;
    if world.has_broken_proxy {
        return Ok((StatusCode::BAD_GATEWAY, "Bad Gateway").into_response());
    }
    let is_stale = uri.query().unwrap_or_default().split('&').any(|pair| pair == "consistency=stale");
    if !is_stale {
        world.serving().check()?;
    }
    let list = match query.page()? {
        Some(page) => page.select(world.stocks.range((page.start(), Bound::Unbounded)).map(|(_, stock)| stock)),
        None => StockList::all(world.stocks.values()),
    };
    let cluster = world.catalog_cluster();
    let head = [(headers::LOG_INDEX, world.log_index.to_string()), (headers::CLUSTER_ID, cluster.to_owned())];
    Ok((head, is_stale.then_some([(headers::CONSISTENCY, "stale")]), axum::Json(list)).into_response())
}

async fn connect(State(shared): State<Arc<Shared>>, request: Request) -> Result<Response, ApiFailure> {
    let cluster = {
        let mut world = shared.world();
        world.foreign_hellos += usize::from(world.catalog_is_foreign);
        world.catalog_cluster().parse().unwrap()
    };
    let hello = Hello::<CacheHello>::of(&request, Identity::Catalog, &cluster)?;
    let (response, mut link) = hello.accept(&cluster);
    shared.world().incarnations.push(hello.details.incarnation);
    shared.world().link = Some((link.sender(), hello.details.public));
    let closing = shared.world().links.clone();
    tokio::spawn(closing.run_until_cancelled_owned(async move {
        while let Some((message, cause)) = link.receive().await {
            let mut world = shared.world();
            if let FrontendToCatalog::Fetch(fetches) = &message {
                shared.fetches.fetch_add(fetches.len(), Ordering::SeqCst);
            }
            match message {
                _ if world.catalog_is_silent => {}
                FrontendToCatalog::Renew { asked_at, wants_lease } => {
                    let lease = Some(Duration::from_millis(world.lease_millis));
                    let lease = lease.filter(|lease| wants_lease && !lease.is_zero());
                    world.renewals += usize::from(wants_lease);
                    link.offer(&CatalogToFrontend::Renewed { asked_at, lease, serving: world.serving() });
                }
                FrontendToCatalog::Acknowledge { refill } => world.ack = Some(refill),
                FrontendToCatalog::Fetch(fetches) => {
                    tokio::spawn(cause.scope("lookup", fetch(Arc::clone(&shared), link.sender(), fetches)));
                }
                FrontendToCatalog::Leave => {
                    world.has_left = true;
                    return;
                }
            }
        }
    }));
    Ok(response)
}

async fn fetch(shared: Arc<Shared>, link: LinkSender<CatalogToFrontend>, fetches: Vec<Fetch>) {
    let gate = shared.gate.lock().clone();
    if let Some(gate) = gate {
        gate.notified().await;
    }
    let mut world = shared.world();
    world.ids.extend(RequestId::current().map(|id| id.as_str().to_owned()));
    let read = |fetch: &Fetch| Reading {
        value: world.stocks.get(&fetch.name).copied(),
        index: world.log_index,
        cacheable: world.cacheable && fetch.for_cache,
        serving: world.serving(),
    };
    link.send(&CatalogToFrontend::Fetched(fetches.iter().map(read).collect()), None);
}
