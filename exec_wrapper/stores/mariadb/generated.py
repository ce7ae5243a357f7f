"""Generated columns of MariaDB: which of them another replica recomputes, and events that lack their values.

MariaDB 10.11 logs all generated values, and stores the logged ones when it applies an event. MariaDB 11.8 logs them
only for inserted rows, and always computes them again (`Connection.recomputes_generated`).
"""

from exec_wrapper.stores.mariadb.binlog import UPDATE, Rows
from exec_wrapper.stores.mariadb.catalog import Column, ForeignKeys, Table
from exec_wrapper.stores.mariadb.connection import quote


def recomputed_columns(table: Table, recomputes_stored: bool) -> list[Column]:
    """Return the generated columns that another replica recomputes, and where another value could do harm.

    Another value does harm if it is stored, violates a unique key or fits no partition. In any other index it can only
    mislead a query, so such a column is returned only if the table computes something from a `TIMESTAMP`.
    """
    generated = [column for column in table.columns if column.expression]
    if not generated:
        return []
    has_time = _computes_from_time(table)
    dependent_sql = table.definition.partition(b"\n PARTITION BY ")[2]
    columns = []
    for column in reversed(generated):  # An expression can refer only to the generated columns before it.
        if not column.is_virtual:
            is_needed = recomputes_stored or table.has_hash_key
        else:
            is_needed = column.is_unique or (column.is_indexed and has_time) or quote(column.name) in dependent_sql
        if is_needed:
            columns.append(column)
            dependent_sql += column.expression
    return columns


def completed(rows: Rows, table: Table, keys: ForeignKeys) -> Rows:
    """If an event lacks only generated values, return it with full images in which those values are NULL.

    The event stays without images if the missing values matter. The update then has the whole table.
    """
    given = {index for index, column in enumerate(table.columns) if not column.expression}
    if not rows.omitted or rows.omitted & given or (max(rows.omitted) >= len(table.columns) and not table.has_hash_key):
        return rows
    if rows.kind == UPDATE:
        if rows.omitted & keys.on_update.get(rows.table, set()):
            return rows
        # Nothing shows which virtual value the service's session has put into an index.
        depends_on_zone = _computes_from_time(table) or any(b"unix" in column.expression for column in table.columns)
        if depends_on_zone and any(column.is_virtual for column in recomputed_columns(table, False)):
            return rows
    return rows._replace(images=list(rows.padded_images))


def _computes_from_time(table: Table) -> bool:
    times = [quote(column.name) for column in table.columns if column.kind == b"timestamp"]
    generated = (column for column in table.columns if column.expression)
    return any(each.kind == b"timestamp" or any(name in each.expression for name in times) for each in generated)
