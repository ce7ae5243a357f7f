<%@ page contentType="text/html; charset=UTF-8" session="false" import="java.util.List" %>
<!doctype html>
<title>Notes</title>
<form method="post"><input name="text" aria-label="Note" required> <button>Add</button></form>
<p>You have added ${count} in this session.</p>
<ul>
<% for (Object note : (List<?>) request.getAttribute("notes")) { %>
  <li><%= note.toString().replace("&", "&amp;").replace("<", "&lt;") %></li>
<% } %>
</ul>
