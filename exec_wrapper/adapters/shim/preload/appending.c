/* While `spare.appends` is 1, the store's rows keep the order in which it inserts them; see sql/view_order.py.
 *
 * INSERT would put short rows into the gaps of earlier pages. The option against that, which REFRESH MATERIALIZED VIEW
 * uses, cannot be set from SQL.
 */

enum { TABLE_INSERT_SKIP_FSM = 2 };
/* The beginning of the server's TableAmRoutine, which is the same in PostgreSQL 15 to 17. */
struct table_methods {
    void *others[19], *index_delete_tuples, *tuple_insert, *tuple_insert_speculative, *tuple_complete_speculative;
    void *multi_insert, *tuple_delete, *tuple_update, *tuple_lock;
};

static void (*insert_anywhere)(void *relation, void *row, uint32_t command, int options, void *bulk);

static void insert_row(void *relation, void *row, uint32_t command, int options, void *bulk) {
    insert_anywhere(relation, row, command, options | (store_setting("spare.appends") ? TABLE_INSERT_SKIP_FSM : 0), bulk);
}

static struct table_methods *heap_methods(void) {
    struct table_methods *heap = SERVER(void *(*)(void), "GetHeapamTableAmRoutine")();
    if (heap->index_delete_tuples != EXPORTED("heap_index_delete_tuples")) abort();
    return heap;
}

static void allow_appending(void) {
    struct table_methods *heap = heap_methods();
    insert_anywhere = heap->tuple_insert;
    replace_constant(&heap->tuple_insert, insert_row);
}
