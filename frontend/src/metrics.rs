//! The frontend's metrics.

use bazaar_runtime::metric_table;

metric_table! {
    METRICS {
        REQUEST_SECONDS: Histogram "bazaar_frontend_request_seconds" ["type"]
            "Duration of requests. Types: lookup, list, trade, batch, order, order_page, order_by_key, order_return, basket, settle (confirm or cancel), basket_read, account, leader.";
        RESPONSES: Counter "bazaar_frontend_responses_total" ["class"]
            "Responses on the public listener, by status class: 2xx, 3xx, 4xx, 5xx.";
        FAILURES: Counter "bazaar_frontend_failures_total" ["kind"]
            "Errors returned to clients, by kind (docs/reference/http.md). Each failed trade of a batch counts. A kind appears with its first error.";
        CACHE_HITS: Counter "bazaar_frontend_cache_hits_total" "Lookups served from the cache (X-Cache: hit).";
        CACHE_MISSES: Counter "bazaar_frontend_cache_misses_total"
            "Lookups served by the catalog because the stock was not cached (X-Cache: miss).";
        CACHE_BYPASSES: Counter "bazaar_frontend_cache_bypasses_total"
            "Lookups served by the catalog without using the cache (X-Cache: bypass).";
        CACHE_INVALIDATIONS: Counter "bazaar_frontend_cache_invalidations_total"
            "Invalidations from the catalog or an operator.";
        CACHE_REFUSED_FILLS: Counter "bazaar_frontend_cache_refused_fills_total"
            "Catalog responses that were not cached because the stock was changing.";
        CACHE_LEASE_LAPSES: Counter "bazaar_frontend_cache_lease_lapses_total"
            "Leases that expired. The cache is not used until the next one.";
        CACHE_LOG_DROPPED: Counter "bazaar_frontend_cache_log_dropped_lines_total"
            "Lines dropped from the cache log because the disk was too slow.";
        CACHE_ENTRIES: Gauge "bazaar_frontend_cache_entries" "Stocks in the cache.";
        CACHE_CAPACITY: Gauge "bazaar_frontend_cache_capacity" "Maximum number of stocks in the cache; 0 if it is off.";
        CACHE_LEASED: Gauge "bazaar_frontend_cache_leased" "1 if the cache has a lease, else 0.";
        STREAMS_OPEN: Gauge "bazaar_frontend_streams_open" "Open order streams (GET /orders/stream).";
        STREAM_EVENTS: Counter "bazaar_frontend_stream_events_total" "Orders sent over order streams.";
        GATEWAY_QUEUED: Gauge "bazaar_frontend_gateway_queued" "Trades and order reads waiting for the leader's response.";
        GATEWAY_QUEUED_MAX: Gauge "bazaar_frontend_gateway_queued_max"
            "Maximum number of queued trades and order reads (frontend.queued_trades_max).";
        GATEWAY_SENT_TRADES: Counter "bazaar_frontend_gateway_sent_trades_total"
            "Trades sent to a leader, including retries.";
        GATEWAY_SENT_REQUESTS: Counter "bazaar_frontend_gateway_sent_trade_requests_total"
            "Requests with trades sent to a leader. One request can contain many trades.";
        GATEWAY_QUEUE_SECONDS: Histogram "bazaar_frontend_gateway_queue_seconds"
            "Time from the arrival of the first trade in a request until the request was sent. For a retry, this includes the earlier attempts.";
        GATEWAY_CALL_SECONDS: Histogram "bazaar_frontend_gateway_call_seconds"
            "Time until the leader responded to a request with trades.";
        GATEWAY_FAILED_CALLS: Counter "bazaar_frontend_gateway_failed_calls_total"
            "Failed requests to a leader.";
        GATEWAY_NEW_LEADERS: Counter "bazaar_frontend_gateway_new_leaders_total" "Times that the frontend found a new leader.";
        GATEWAY_OVERLOADED: Counter "bazaar_frontend_gateway_overloaded_total"
            "Trades, batches and order reads rejected because too many were waiting.";
        GATEWAY_LEADER_ID: Gauge "bazaar_frontend_gateway_leader_id" "Replica that the frontend sends trades to; 0 if there is none.";
    }
}
