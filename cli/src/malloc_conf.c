/* How jemalloc is set up in the program. What one thread freed serves the next on the same core, and stays for a minute,
 * however large: RocksDB's memory tables and bundles come and go by the megabyte, on threads that take turns, and memory that
 * is fresh from the system costs more than what is done in it. Large pages make that rarer still, and look-ups cheaper.
 * On machines where fresh memory is cheap, none of this gains anything, and large pages cost a tenth of the throughput.
 * Arenas are created on first use. Unless their number is stated, jemalloc gives up one arena per core, with a warning, in
 * a process that may not use all cores. */
const char *malloc_conf =
    "percpu_arena:percpu,narenas:1024,dirty_decay_ms:60000,oversize_threshold:0,thp:always,metadata_thp:auto";
