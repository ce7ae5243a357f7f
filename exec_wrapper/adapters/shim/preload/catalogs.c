/* Finds the rows of the system catalogs that have changed; see sql/catalog_mirror.py.
 *
 * No hook sees every such change, but each is written to the WAL, and its page then has that position in its header.
 * Only pages with a new position are examined, so an unchanged page costs one look at its header.
 *
 * For a superuser, the functions take the place of built-in ones that SPARE does not use. They thus need no installation,
 * and work in the database of an earlier release. The structures are the same in PostgreSQL 15 to 17.
 */

enum { TABLESPACE_LOCATION_OID = 3778, CURRENT_LOGFILE_OID = 3800, CURRENT_LOGFILE_1ARG_OID = 3801 };
enum { PG_ATTRIBUTE_OID = 1249, CATALOGS_MAX = 128 };
enum { BLOCK_BYTES = 8192, BUFFER_SHARE = 1, ITEM_NORMAL = 1, FIRST_NORMAL_XID = 3, XMAX_IS_MULTI = 0x1000 };
struct heap_item { unsigned start : 15, state : 2, size : 15; };
struct heap_block { uint32_t position[2]; uint16_t checksum, flags, lower, others[5]; struct heap_item items[]; };
struct row_header { uint32_t xmin, xmax, command; uint16_t place[3], counts, flags; uint8_t data_start; };
struct sequence_row { int64_t last_value, logged_count; bool is_called; };

/* A new row in the same place has another `xmin`. The hash reveals the few updates that the server makes in place. */
struct seen_row { uint64_t hash; uint32_t xmin, is_visible; };
struct seen_block { uint64_t position; struct seen_row *rows; uint32_t count; bool is_final; };
struct seen_catalog { uint32_t oid, file, count; struct seen_block *blocks; };

static long (*unbiased_planner)(EIGHT_WORDS);
static uint64_t position_before_transaction, reported_position;

static uint32_t count_blocks(void *relation) { return SERVER(uint32_t (*)(void *, int), "RelationGetNumberOfBlocksInFork")(relation, 0); }
static uint64_t position_of(const struct heap_block *block) { return (uint64_t)block->position[0] << 32 | block->position[1]; }
static uint32_t count_items(const struct heap_block *block) { return block->lower ? (block->lower - sizeof *block) / sizeof *block->items : 0; }

static struct heap_block *lock_block(void *relation, uint32_t number, int *buffer) {
    *buffer = SERVER(int (*)(void *, uint32_t), "ReadBuffer")(relation, number);
    SERVER(void (*)(int, int), "LockBuffer")(*buffer, BUFFER_SHARE);
    return (void *)(*SERVER(char **, "BufferBlocks") + (size_t)(*buffer - 1) * BLOCK_BYTES);
}

static struct row_header *row_at(struct heap_block *block, uint32_t at) {
    return at < count_items(block) && block->items[at].state == ITEM_NORMAL ? (void *)block + block->items[at].start : NULL;
}

/* New items are zero. */
static void *resized(void *items, size_t count, size_t wanted, size_t size) {
    if (wanted == count) return items;
    if (!wanted) return free(items), NULL;
    if (!(items = realloc(items, wanted * size))) abort();
    if (wanted > count) memset(items + count * size, 0, (wanted - count) * size);
    return items;
}

/* The end of a transaction makes rows appear or vanish without a change of their page. */
static bool may_be_running(uint32_t xid) { return xid >= FIRST_NORMAL_XID && (int32_t)(xid - *SERVER(uint32_t *, "TransactionXmin")) >= 0; }

static void compare_block(struct seen_catalog *catalog, uint32_t number, struct heap_block *block, int buffer, struct text_buffer *out) {
    struct seen_block *seen = catalog->blocks + number;
    uint32_t count = count_items(block), most = count > seen->count ? count : seen->count;
    if (seen->is_final && seen->position == position_of(block) && seen->count == count) return;
    void *snapshot = SERVER(void *(*)(void), "GetActiveSnapshot")();
    *seen = (struct seen_block){position_of(block), resized(seen->rows, seen->count, most, sizeof *seen->rows), most, true};
    for (uint32_t at = 0; at < most; at++) {
        struct seen_row found = {0};
        struct row_header *row = row_at(block, at);
        if (row) {
            struct heap_row tuple = {block->items[at].size, {number >> 16, number, at + 1}, catalog->oid, row};
            size_t head = offsetof(struct row_header, flags) + sizeof row->flags;
            if (may_be_running(row->xmin) || may_be_running(row->xmax) || row->flags & XMAX_IS_MULTI) seen->is_final = false;
            if (SERVER(bool (*)(void *, void *, int), "HeapTupleSatisfiesVisibility")(&tuple, snapshot, buffer)) {
                uint64_t hash = SERVER(uint64_t (*)(void *, int, uint64_t), "hash_bytes_extended")((void *)row + head, tuple.size - head, 0);
                found = (struct seen_row){hash, row->xmin, true};
            }
        }
        if (out && memcmp(&found, seen->rows + at, sizeof found)) APPEND(out, "%u:(%u,%u) ", catalog->oid, number, at + 1);
        seen->rows[at] = found;
    }
    seen->rows = resized(seen->rows, most, seen->count = count, sizeof *seen->rows);
}

static void compare_catalog(struct seen_catalog *catalog, struct text_buffer *out) {
    static struct heap_block truncated;
    struct relation *relation = SERVER(void *(*)(uint32_t, int), "relation_open")(catalog->oid, ACCESS_SHARE_LOCK);
    uint32_t count = count_blocks(relation);
    for (uint32_t number = count; number < catalog->count; number++) compare_block(catalog, number, &truncated, 0, out);
    catalog->blocks = resized(catalog->blocks, catalog->count, count, sizeof *catalog->blocks);
    catalog->count = count;
    for (uint32_t number = 0; number < count; number++) {
        int buffer;
        struct heap_block *block = lock_block(relation, number, &buffer);
        if (catalog->file != relation->file[2]) catalog->blocks[number].is_final = false; /* CLUSTER writes no WAL. */
        compare_block(catalog, number, block, buffer, out);
        SERVER(void (*)(int), "UnlockReleaseBuffer")(buffer);
    }
    catalog->file = relation->file[2];
    SERVER(void (*)(void *, int), "relation_close")(relation, ACCESS_SHARE_LOCK);
}

/* Takes the OIDs of catalogs, which must be the same in each call. Returns `OID:CTID` for every place whose row has
 * appeared, vanished or changed since this connection's previous call. The first call returns none. */
static long changed_places(void *call) {
    static struct seen_catalog catalogs[CATALOGS_MAX];
    if (!is_store() || !is_superuser()) return SERVER(long (*)(void *), "pg_current_logfile_1arg")(call);
    struct text_buffer *out = SERVER(void *(*)(void), "makeStringInfo")();
    char *oids = SERVER(char *(*)(long), "text_to_cstring")(((struct function_call *)call)->first);
    for (struct seen_catalog *catalog = catalogs; *oids; catalog++) {
        if (catalog == catalogs + CATALOGS_MAX) deny("so many catalogs");
        bool is_first = !catalog->oid;
        catalog->oid = strtoul(oids, &oids, 10);
        compare_catalog(catalog, is_first ? NULL : out);
    }
    return SERVER(long (*)(const char *), "cstring_to_text")(out->data);
}

/* Returns the places of the rows that the current transaction has written to pg_attribute, separated by spaces. It may
 * omit those that an earlier call has returned, unless a rollback may have undone what the caller did to them. */
static long written_columns(void *call) {
    if (!is_superuser()) return SERVER(long (*)(void *), "pg_current_logfile")(call);
    struct text_buffer *out = SERVER(void *(*)(void), "makeStringInfo")();
    void *relation = SERVER(void *(*)(uint32_t, int), "relation_open")(PG_ATTRIBUTE_OID, ACCESS_SHARE_LOCK);
    for (uint32_t number = 0, count = count_blocks(relation); number < count; number++) {
        int buffer;
        struct heap_block *block = lock_block(relation, number, &buffer);
        for (uint32_t at = 0; position_of(block) >= reported_position && at < count_items(block); at++) {
            struct row_header *row = row_at(block, at);
            if (row && SERVER(bool (*)(uint32_t), "TransactionIdIsCurrentTransactionId")(row->xmin))
                APPEND(out, "%s(%u,%u)", *out->data ? " " : "", number, at + 1);
        }
        SERVER(void (*)(int), "UnlockReleaseBuffer")(buffer);
    }
    reported_position = SERVER(uint64_t (*)(void), "GetXLogInsertRecPtr")();
    SERVER(void (*)(void *, int), "relation_close")(relation, ACCESS_SHARE_LOCK);
    return SERVER(long (*)(const char *), "cstring_to_text")(out->data);
}

/* Returns `last_value` and `is_called`. SQL would need a query with a plan of its own for each sequence. */
static long sequence_value(void *call) {
    if (!is_store() || !is_superuser()) return SERVER(long (*)(void *), "pg_tablespace_location")(call);
    uint32_t oid = ((struct function_call *)call)->first;
    void *relation = SERVER(void *(*)(uint32_t, int), "relation_open")(oid, ACCESS_SHARE_LOCK);
    if (SERVER(char (*)(uint32_t), "get_rel_relkind")(oid) != 'S') deny("a relation that is no sequence");
    int buffer;
    struct row_header *row = row_at(lock_block(relation, 0, &buffer), 0);
    if (!row) deny("a damaged sequence");
    const struct sequence_row *found = (void *)row + row->data_start;
    char text[32];
    sprintf(text, "%ld,%s", found->last_value, found->is_called ? "true" : "false");
    SERVER(void (*)(int), "UnlockReleaseBuffer")(buffer);
    SERVER(void (*)(void *, int), "relation_close")(relation, ACCESS_SHARE_LOCK);
    return SERVER(long (*)(const char *), "cstring_to_text")(text);
}

static void note_position(int event) {
    if (event == XACT_EVENT_COMMIT)
        reported_position = position_before_transaction = SERVER(uint64_t (*)(void), "GetXLogInsertRecPtr")();
}

static void report_columns_again(int event) {
    if (event == SUBXACT_EVENT_ABORT) reported_position = position_before_transaction;
}

/* The statistics of the catalogs date from when they were small, and the plans of `SqlSession.look_up` last. */
static long plan_look_up(EIGHT_WORDS) {
    static const char prefix[] = "PREPARE look_up_", *const avoided[] = {"enable_seqscan", "enable_hashjoin", "enable_mergejoin", NULL};
    if (!b || strncmp((const char *)b, prefix, sizeof prefix - 1) || !is_store()) return unbiased_planner(a, b, c, d, e, f, g, h);
    int level = SERVER(int (*)(void), "NewGUCNestLevel")();
    for (const char *const *name = avoided; *name; name++)
        SERVER(int (*)(const char *, const char *, int, int, int, bool, int, bool), "set_config_option")(
            *name, "off", CONTEXT_USER, SOURCE_SESSION, UNTIL_NEST_LEVEL_ENDS, true, 0, false);
    long plan = unbiased_planner(a, b, c, d, e, f, g, h);
    SERVER(void (*)(bool, int), "AtEOXact_GUC")(true, level);
    return plan;
}

static void watch_catalogs(void) {
    if (!self.lane_page) unbiased_planner = chain_hook(EXPORTED("planner_hook"), plan_look_up, NULL);
    note_position(XACT_EVENT_COMMIT);
    SERVER(void (*)(void *, void *), "RegisterXactCallback")(note_position, NULL);
    SERVER(void (*)(void *, void *), "RegisterSubXactCallback")(report_columns_again, NULL);
    replace_builtin(TABLESPACE_LOCATION_OID, sequence_value);
    replace_builtin(CURRENT_LOGFILE_OID, written_columns);
    replace_builtin(CURRENT_LOGFILE_1ARG_OID, changed_places);
}
