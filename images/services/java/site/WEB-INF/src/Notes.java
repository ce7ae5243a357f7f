import jakarta.servlet.ServletException;
import jakarta.servlet.annotation.WebServlet;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpSession;
import java.io.IOException;
import java.sql.SQLException;
import java.sql.Timestamp;
import java.util.ArrayList;
import java.util.UUID;
import javax.naming.InitialContext;
import javax.naming.NamingException;
import javax.sql.DataSource;

/** A list of notes. It uses a connection pool, a session, the clock and random ids, and nothing of SPARE. */
@WebServlet(urlPatterns = "", loadOnStartup = 1)
public class Notes extends HttpServlet {
    private DataSource pool;

    @Override
    public void init() throws ServletException {
        try {
            pool = InitialContext.doLookup("java:comp/env/jdbc/site");
            // The first start is part of the image's build, so this table becomes the initial state.
            try (var connection = pool.getConnection(); var statement = connection.createStatement()) {
                if (!connection.getMetaData().getTables(null, "public", "notes", null).next())
                    statement.execute("CREATE TABLE notes (id uuid PRIMARY KEY, added timestamptz, text text)");
            }
        } catch (NamingException | SQLException error) {
            throw new ServletException(error);
        }
    }

    @Override
    protected void doGet(HttpServletRequest request, HttpServletResponse response) throws ServletException, IOException {
        var notes = new ArrayList<String>();
        try (var connection = pool.getConnection();
                var query = connection.prepareStatement("SELECT text FROM notes ORDER BY added, id");
                var rows = query.executeQuery()) {
            while (rows.next()) notes.add(rows.getString(1));
        } catch (SQLException error) {
            throw new ServletException(error);
        }
        request.setAttribute("notes", notes);
        request.setAttribute("count", count(request.getSession(false)));
        request.getRequestDispatcher("/WEB-INF/notes.jsp").forward(request, response);
    }

    @Override
    protected void doPost(HttpServletRequest request, HttpServletResponse response) throws ServletException, IOException {
        String text = request.getParameter("text");
        if (text == null) {
            response.sendError(HttpServletResponse.SC_BAD_REQUEST);
            return;
        }
        try (var connection = pool.getConnection(); var insert = connection.prepareStatement("INSERT INTO notes VALUES (?, ?, ?)")) {
            insert.setObject(1, UUID.randomUUID());
            insert.setTimestamp(2, new Timestamp(System.currentTimeMillis()));
            insert.setString(3, text);
            insert.execute();
        } catch (SQLException error) {
            throw new ServletException(error);
        }
        request.getSession().setAttribute("count", count(request.getSession()) + 1);
        response.sendRedirect(request.getContextPath() + "/");
    }

    private static int count(HttpSession session) {
        Object count = session == null ? null : session.getAttribute("count");
        return count == null ? 0 : (Integer) count;
    }
}
