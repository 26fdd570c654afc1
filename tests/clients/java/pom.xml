<?xml version="1.0" encoding="UTF-8"?>
<!-- Money moves with tikv-client-java: see Bank.java. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>tinykv</groupId>
  <artifactId>bank</artifactId>
  <version>1</version>
  <properties>
    <maven.compiler.release>25</maven.compiler.release>
    <project.build.sourceEncoding>UTF-8</project.build.sourceEncoding>
    <!-- Where it is built: not beside its source. -->
    <folder>${java.io.tmpdir}/tinykv-bank</folder>
  </properties>
  <build>
    <directory>${folder}</directory>
  </build>
  <dependencies>
    <dependency>
      <groupId>org.tikv</groupId>
      <artifactId>tikv-client-java</artifactId>
      <version>3.3.5</version>
    </dependency>
    <!-- The client logs, and leaves it to programs how. -->
    <dependency>
      <groupId>org.slf4j</groupId>
      <artifactId>slf4j-nop</artifactId>
      <version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
