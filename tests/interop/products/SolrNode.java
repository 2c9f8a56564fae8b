import java.util.Properties;
import org.apache.solr.embedded.JettyConfig;
import org.apache.solr.embedded.JettySolrRunner;

/** Runs Solr in Jetty, because Maven has Solr's jars but not its start script: SolrNode HOME PORT */
class SolrNode {
    public static void main(String[] args) throws Exception {
        var jetty = JettyConfig.builder().setPort(Integer.parseInt(args[1])).build();
        new JettySolrRunner(args[0], new Properties(), jetty).start();
        Thread.currentThread().join();
    }
}
