<Context>
  <!-- The database has no password. The pool tests its connections, because SPARE may close them. -->
  <Resource name="jdbc/site" type="javax.sql.DataSource" driverClassName="org.postgresql.Driver"
            url="jdbc:postgresql://db:5432/site" username="site"
            maxTotal="4" testOnBorrow="true"/>
</Context>
