<%-- Appends the query of each request to the ledger. --%>
<%@ page session="false" import="java.nio.file.*" %>
<%
  byte[] line = (request.getQueryString() + "\n").getBytes();
  Files.write(Paths.get(System.getenv("LEDGER")), line, StandardOpenOption.APPEND);
  response.setStatus(201);
%>
paid
