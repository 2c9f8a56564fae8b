<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>quorate</groupId><artifactId>interop</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.zookeeper</groupId><artifactId>zookeeper</artifactId>
      <version>3.10.0</version></dependency>
    <dependency><groupId>org.apache.curator</groupId><artifactId>curator-recipes</artifactId>
      <version>5.9.0</version></dependency>
    <dependency><groupId>commons-cli</groupId><artifactId>commons-cli</artifactId>
      <version>1.11.0</version></dependency>
    <dependency><groupId>org.jline</groupId><artifactId>jline</artifactId>
      <version>4.7.1</version></dependency>
  </dependencies>
</project>
