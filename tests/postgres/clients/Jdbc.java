import java.io.StringReader;
import java.io.StringWriter;
import java.math.BigDecimal;
import java.sql.*;
import java.util.*;
import org.postgresql.PGConnection;

/** Uses the JDBC driver as applications and their frameworks do. The argument is the URL. */
public class Jdbc {
    public static void main(String[] arguments) throws Exception {
        try (Connection db = DriverManager.getConnection(arguments[0]); Statement sql = db.createStatement()) {
            sql.execute("CREATE TABLE items (id serial PRIMARY KEY, name text UNIQUE, price numeric, sizes int[]);"
                + "CREATE TABLE parts (item int REFERENCES items)");
            db.setTransactionIsolation(Connection.TRANSACTION_SERIALIZABLE);
            expect(Connection.TRANSACTION_SERIALIZABLE, db.getTransactionIsolation());
            db.setAutoCommit(false);
            batches(db);
            fetchSize(db);
            db.setAutoCommit(true);
            schemaChange(db, sql);
            metadata(db.getMetaData(), sql);
            copy(db.unwrap(PGConnection.class));
            sql.setQueryTimeout(1);
            expectError("57014", () -> sql.execute("SELECT pg_sleep(600)"));
            expect(true, db.isValid(60));
        }
    }

    static void batches(Connection db) throws SQLException {
        PreparedStatement insert =
            db.prepareStatement("INSERT INTO items (name, price, sizes) VALUES (?, ?, ?)", new String[] {"id"});
        for (int n = 1; n <= 600; n++) {
            insert.setString(1, "item " + n);
            insert.setBigDecimal(2, BigDecimal.valueOf(n, 2));
            insert.setArray(3, db.createArrayOf("int4", new Integer[] {n, null}));
            insert.addBatch();
        }
        expect(600, Arrays.stream(insert.executeBatch()).sum());
        expect("600", column(insert.getGeneratedKeys(), "id").get(599));
        Savepoint before = db.setSavepoint();
        for (String name : List.of("new", "item 1", "skipped")) {
            insert.setString(1, name);
            insert.addBatch();
        }
        expectError("23505", insert::executeBatch);
        db.rollback(before);
        db.commit();
    }

    static void fetchSize(Connection db) throws SQLException {
        PreparedStatement select = db.prepareStatement("SELECT * FROM items ORDER BY id");
        select.setFetchSize(70);
        int count = 0;
        for (ResultSet rows = select.executeQuery(); rows.next(); ) {
            expect(BigDecimal.valueOf(++count, 2), rows.getBigDecimal("price"));
            if (count % 200 == 0) db.createStatement().execute("INSERT INTO parts VALUES (" + count + ")");
        }
        expect(600, count);
        db.commit();
    }

    /** The driver names a statement at its fifth use, and prepares it again if the result type changes. */
    static void schemaChange(Connection db, Statement sql) throws SQLException {
        PreparedStatement select = db.prepareStatement("SELECT * FROM items WHERE id = ?");
        for (int n = 1; n <= 8; n++) {
            select.setInt(1, n);
            expect(List.of("item " + n), column(select.executeQuery(), "name"));
        }
        sql.execute("ALTER TABLE items ADD stock int DEFAULT 3");
        expect(List.of("3"), column(select.executeQuery(), "stock"));
        expect("int4", select.getParameterMetaData().getParameterTypeName(1));
    }

    static void metadata(DatabaseMetaData meta, Statement sql) throws SQLException {
        expect(List.of("items", "parts"), column(meta.getTables(null, "public", "%", new String[] {"TABLE"}), "TABLE_NAME"));
        expect(List.of("serial", "text", "numeric", "_int4", "int4"), column(meta.getColumns(null, null, "items", "%"), "TYPE_NAME"));
        expect(List.of("id"), column(meta.getPrimaryKeys(null, null, "items"), "COLUMN_NAME"));
        expect(List.of("items"), column(meta.getImportedKeys(null, null, "parts"), "PKTABLE_NAME"));
        expect(List.of("name", "id"), column(meta.getIndexInfo(null, null, "items", false, true), "COLUMN_NAME"));
        expect(true, column(meta.getTypeInfo(), "TYPE_NAME").contains("jsonb"));
        expect(true, column(meta.getTablePrivileges(null, null, "items"), "PRIVILEGE").contains("INSERT"));
        expect(true, sql.executeQuery("SELECT id FROM items").getMetaData().isAutoIncrement(1));
    }

    static void copy(PGConnection db) throws Exception {
        expect(2L, db.getCopyAPI().copyIn("COPY parts FROM STDIN", new StringReader("1\n2\n")));
        StringWriter copied = new StringWriter();
        db.getCopyAPI().copyOut("COPY (TABLE parts ORDER BY 1) TO STDOUT", copied);
        expect("1\n2\n200\n400\n600\n", copied.toString());
    }

    static List<String> column(ResultSet rows, String name) throws SQLException {
        List<String> values = new ArrayList<>();
        while (rows.next()) values.add(rows.getString(name));
        return values;
    }

    static void expect(Object expected, Object found) {
        if (!expected.equals(found)) throw new AssertionError("expected " + expected + ", found " + found);
    }

    interface Action { void run() throws SQLException; }

    static void expectError(String state, Action action) {
        try {
            action.run();
            expect(state, "no error");
        } catch (SQLException error) {
            expect(state, error.getSQLState());
        }
    }
}
