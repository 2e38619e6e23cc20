//! The catalog's metrics.

use bazaar_runtime::metric_table;

metric_table! {
    /// The catalog's metrics.
    METRICS {
        EXPOSED_INDEX: Gauge "bazaar_catalog_exposed_index" "The log index up to which readers see trades.";
        APPLIED_INDEX: Gauge "bazaar_catalog_applied_index"
            "The log index up to which the catalog has stored trades; above the exposed index while it waits for frontends.";
        WRITE_SECONDS: Histogram "bazaar_catalog_write_seconds" "Write latency of the catalog's database.";
        EXPOSURE_SECONDS: Histogram "bazaar_catalog_exposure_seconds"
            "Time from storing a batch until readers see it; long if a frontend does not acknowledge.";
        ACK_WAIT_SECONDS: Histogram "bazaar_catalog_ack_wait_seconds"
            "Time from storing a batch until readers see it, only for batches that frontends had to acknowledge.";
        APPLIED_ITEMS: Counter "bazaar_catalog_applied_items_total" "Stored stock changes; all trades of one stock in a batch count as one.";
        PUBLISH_GAPS: Counter "bazaar_catalog_publish_gaps_total"
            "Batches rejected because entries before them were missing.";
        PUBLISHES_IN_FLIGHT: Gauge "bazaar_catalog_publishes_in_flight"
            "Pending publish requests, including the one in progress.";
        REFUSED_LEASES: Counter "bazaar_catalog_refused_leases_total"
            "Lease requests that were refused because the frontend has delayed trades.";
        REFUSED_LOOKUPS: Counter "bazaar_catalog_refused_lookups_total" "Lookups for which the catalog had no current value.";
        SERVING: Gauge "bazaar_catalog_serving" "1 if the catalog serves lookups with current values, else 0.";
        FRONTENDS: Gauge "bazaar_catalog_frontends" "Frontends with a lease.";
        SUSPENDED_FRONTENDS: Gauge "bazaar_catalog_suspended_frontends"
            "Frontends that temporarily get no lease because they acknowledged invalidations too slowly.";
        STOCKS: Gauge "bazaar_catalog_stocks" "Listed stocks.";
    }
}
